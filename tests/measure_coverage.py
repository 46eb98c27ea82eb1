"""python -m tests.measure_coverage: run the fast tier, and print the line coverage of each package.

Daemons, commands and bridges that the tests start are measured too, except those that a test kills with SIGKILL.
It fails only if a test fails. `bin/test --long coverage` runs it too.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[1]


def measure(directory):
    """Run the tests, and return their exit code and coverage.py's report for each file."""
    report, env = directory / "report.json", os.environ | {"COVERAGE_FILE": str(directory / "data")}
    coverage = [sys.executable, "-P", "-m", "coverage"]
    pytest = ["pytest", "-q", "--tier", "fast", "-n", "3", "--dist", "loadfile", "--timeout", "600"]
    code = subprocess.run([*coverage, "run", "-m", *pytest], cwd=ROOT, env=env, check=False).returncode
    for command in (["combine", "--quiet"], ["json", "--quiet", "-o", report]):
        subprocess.run([*coverage, *command], cwd=ROOT, env=env, check=True)
    return code, json.loads(report.read_text())["files"]


def main():
    with tempfile.TemporaryDirectory(prefix="coverage-") as directory:
        code, files = measure(Path(directory))
    covered, statements = Counter(), Counter()
    for name, result in files.items():
        top, *below = Path(name).parent.parts
        for package in ("total", f"{top}/ (all)", "/".join([top, *below[:1]])):
            covered[package] += result["summary"]["covered_lines"]
            statements[package] += result["summary"]["num_statements"]
    for package in sorted(statements):
        print(
            f"{package:24} {100 * covered[package] / statements[package]:5.1f} % of {statements[package]} lines"
        )
    sys.exit(code)


if __name__ == "__main__":
    main()
