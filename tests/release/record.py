"""Prints a JSON snapshot of a commit's public interface: `python -m tests.release.record COMMIT`.

Without COMMIT it describes the current code. The recorded operations follow the newest release, so older commits do
not support all of them.

To record a release:

1. Call its new commands, methods and routes in a module such as responses_0_6.py, and list that in responses.py.
2. Save this program's output as offer-COMMIT.json.
3. Add the commit to __init__.py, and its tests to `PYTEST_ARGUMENTS` in test_old_tests.py.
4. Add its formats to the table in docs/internals/storage.md, with a test that opens each new one.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from ..e2e.harness.old_releases import code_of
from . import calls
from .log_events import log_events
from .ports import ports
from .responses import record_responses

SECTIONS: dict[str, Callable[[Path], dict[str, Any]]] = {
    "answers": record_responses,
    "commands": lambda home: calls.commands(),
    "errors": lambda home: calls.errors(),
    "import peernode": lambda home: calls.names(),
    "log events": lambda home: log_events(),
    "methods of the socket": lambda home: calls.methods(),
    "ports": ports,
}
"""The function that records each section of the snapshot. It gets an empty directory for its daemons."""

LINE_CHARACTERS = 118


def main(commit: str | None) -> None:
    with TemporaryDirectory() as directory:
        if commit is None:
            print(format_json({name: part(Path(mkdtemp(dir=directory))) for name, part in SECTIONS.items()}))
            return
        environment = {**os.environ, "PYTHONPATH": code_of(commit, Path(directory))}
        subprocess.run([sys.executable, "-P", "-m", "tests.release.record"], env=environment, check=True)


def format_json(value: object, indent: str = "", column: int = 0) -> str:
    """Format sorted JSON, keeping each object on one line if it fits after `column` characters."""
    line = json.dumps(value, sort_keys=True)
    if not isinstance(value, dict) or column + len(line) < LINE_CHARACTERS:
        return line
    deeper = f"{indent}  "
    fields = []
    for name, it in sorted(value.items()):
        field = f"{deeper}{json.dumps(name)}: "
        fields.append(field + format_json(it, deeper, len(field)))
    return "{\n" + ",\n".join(fields) + f"\n{indent}}}"


if __name__ == "__main__":
    main(*sys.argv[1:] or [None])
