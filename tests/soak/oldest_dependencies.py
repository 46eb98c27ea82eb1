"""Checks that peernode works with the oldest dependencies that pyproject.toml allows, and the oldest SQLite.

    python -m tests.soak.oldest_dependencies

It installs them and this checkout in a new virtual environment, and runs the demo and some CLI and store tests.
SQLite comes from conda-forge, which requires micromamba and a C compiler. `--sqlite here` uses the system's SQLite
instead. Python comes from there too, unless this one is of the oldest supported version.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from peernode.store.database_file import SQLITE_MIN

from ..e2e.harness.old_releases import ROOT

TESTED = (
    "tests/e2e/cli/test_keys.py",
    "tests/e2e/client/test_python_clients.py",
    "tests/integration/cli/test_environment.py",
    "tests/integration/cli/test_keys.py",
    "tests/integration/cli/test_options.py",
    "tests/integration/store/test_bloom_filter.py",
    "tests/integration/store/test_member_rows.py",
    "tests/integration/store/test_store.py",
)
TEST_TOOLS = {"hypothesis", "pytest", "pytest-timeout", "pytest-trio"}

SERIALIZE_STUBS = "int sqlite3_deserialize(void) { return 1; } void *sqlite3_serialize(void) { return 0; }\n"
"""C stubs for two functions that Python may link against but old SQLite lacks. peernode uses neither."""


def pin_to_minimum(requirements: list[str]) -> list[str]:
    """Pin each requirement to its minimum version: `click>=8.2` becomes `click==8.2`."""
    return [re.sub(">=", "==", requirement) for requirement in requirements]


def run(*command: str | Path, **variables: str) -> None:
    """Run a command, and end with its exit code if it fails."""
    print("+", *command, flush=True)
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False)
    if done.returncode:
        sys.exit(done.returncode)


def install(directory: Path) -> Path:
    """Create a virtual environment with the minimum dependency versions, and return its Python executable."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    tools = [it for it in project["optional-dependencies"]["test"] if re.split(">=", it)[0] in TEST_TOOLS]
    constraints = directory / "constraints.txt"
    constraints.write_text("\n".join(pin_to_minimum(project["dependencies"])) + "\n")
    run(
        oldest_python(directory, project["requires-python"].removeprefix(">=")),
        "-m",
        "venv",
        directory / "venv",
    )
    python = directory / "venv" / "bin" / "python"
    compiles = "--compile" if sys.dont_write_bytecode else "--no-compile"  # most of it is never imported
    run(python, "-m", "pip", "install", "--quiet", compiles, "--constraint", constraints, ROOT, *tools)
    return python


def oldest_python(directory: Path, version: str) -> Path:
    """Return a Python of the oldest supported version, because the oldest packages do not build for newer ones."""
    if sys.version.startswith(f"{version}."):
        return Path(sys.executable)
    run(
        "micromamba",
        "create",
        "-q",
        "-y",
        "-p",
        directory / "python",
        "-c",
        "conda-forge",
        f"python={version}",
    )
    return directory / "python/bin/python"


def old_sqlite(directory: Path) -> str:
    """Install the oldest supported SQLite, and return the LD_PRELOAD value that selects it."""
    version = ".".join(map(str, SQLITE_MIN))
    packages = directory / "sqlite"
    run(
        "micromamba",
        "create",
        "-q",
        "-y",
        "-p",
        packages,
        "-c",
        "conda-forge",
        "--no-deps",
        f"sqlite={version}",
    )
    source, serializing = directory / "serializing.c", directory / "serializing.so"
    source.write_text(SERIALIZE_STUBS)
    run("cc", "-shared", "-fPIC", "-o", serializing, source)
    return f"{serializing} {packages / 'lib' / 'libsqlite3.so.0'}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.oldest_dependencies", description=__doc__)
    parser.add_argument("--sqlite", choices=("oldest", "here"), default="oldest")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="peernode-lowest-") as name:
        python = install(Path(name))
        preloaded = {"LD_PRELOAD": old_sqlite(Path(name))} if args.sqlite == "oldest" else {}
        print_versions = (
            "import sqlite3, click, trio; print('SQLite', sqlite3.sqlite_version, 'click', click.__version__)"
        )
        run(python, "-P", "-c", print_versions, **preloaded)
        run(python.with_name("peernode"), "demo", **preloaded)
        run(python, "-P", "-m", "pytest", "-q", *TESTED, **preloaded)


if __name__ == "__main__":
    main()
