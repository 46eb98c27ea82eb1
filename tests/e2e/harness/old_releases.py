"""Extracts older code from the git history, to run it together with the current code."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

import pytest

ROOT = Path(__file__).parents[3]
COMPILED = ROOT / ".pytest_cache" / "releases" / sys.implementation.cache_tag
"""Keeps the code of each commit with its bytecode, because compiling takes longer than most tests."""


class NoHistory(Exception):
    """Older code cannot be extracted from git. The message gives the reason."""


def skip(missing: NoHistory) -> NoReturn:
    """Skip a test that needs git history. In CI, fail it instead, since a permanent skip would go unnoticed."""
    reason = f"this needs old code out of git (in a shallow clone first: git fetch --unshallow): {missing}"
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


def code_of(commit: str, directory: Path) -> str:
    """Extract a commit's code into `directory`, and return a PYTHONPATH for the current virtual environment.

    Raise `NoHistory` if the commit is not available.
    """
    compiled = COMPILED / git("rev-parse", f"{commit}^{{commit}}").decode().strip()
    compiled.mkdir(parents=True, exist_ok=True)
    with (compiled / "state").open("a") as state:
        fcntl.flock(state, fcntl.LOCK_EX)
        if state.seek(0, os.SEEK_END) == 0:
            extract_commit(commit, compiled / "code", ".", ":!tests")
            subprocess.run([sys.executable, "-m", "compileall", "-q", compiled / "code"], check=True)
            state.write("complete\n")
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-a", f"{compiled}/code/.", directory], check=True)
    return str(directory)


def extract_commit(commit: str, directory: Path, *paths: str) -> None:
    """Extract all files of a commit, or only `paths`, into `directory`. May raise `NoHistory`."""
    archive = git("archive", commit, *paths)
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)


def git(*arguments: str) -> bytes:
    """Run git and return its output. Raise `NoHistory` if it fails, as in a source archive or shallow clone."""
    try:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=True)
    except FileNotFoundError:
        raise NoHistory("git is not installed") from None
    except subprocess.CalledProcessError as failed:
        raise NoHistory(failed.stderr.decode().strip()) from None
    return done.stdout
