"""Installs the third-party packages for the compatibility tests into `.packages/`, next to `.venv/`.

They are reinstalled when requirements.txt or package.json changes. If installation fails, the tests are skipped
locally and fail in CI.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
DIRECTORY = HERE.parents[3] / ".packages"
DEPENDENCY_FILES = {"python": "requirements.txt", "node": "package.json"}
INSTALL_S_MAX = 500
OLDER_REDIS_PY = ("3.5.3", "5.2.1", "7.1.0", "8.1.0")
"""Additional redis-py releases to test. Each is installed into its own directory."""


def commands_in(directory: Path) -> dict[str, tuple[list[str], ...]]:
    """Return, for each language, the commands that install its packages into `directory`."""
    pip = [
        str(directory / "python/bin/python"),
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--compile" if sys.dont_write_bytecode else "--no-compile",  # most modules are never imported
    ]
    npm = ["npm", "install", "--loglevel=error", "--no-audit", "--no-fund", "--no-package-lock", "--prefix"]
    older = [*pip, "--no-deps", "--no-compile", "--target"]
    return {
        "python": (
            [sys.executable, "-m", "venv", str(directory / "python")],
            [*pip, "-r", str(HERE / "requirements.txt")],
            *([*older, str(directory / f"python/redis-{it}"), f"redis=={it}"] for it in OLDER_REDIS_PY),
            [*older, str(directory / "python/arq"), "arq==0.26.3"],  # it requires an older redis-py
        ),
        "node": ([*npm, str(directory / "node")],),
    }


def installed(language: str) -> Path:
    """Return the directory with the `python` or `node` packages, installing them if needed.

    Skip the test if they cannot be installed.
    """
    DIRECTORY.mkdir(exist_ok=True)
    dependencies, target = (HERE / DEPENDENCY_FILES[language]).read_text(), DIRECTORY / language
    with (DIRECTORY / f"{language}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other tests may be installing concurrently
        stamp = target / ".made"
        if not stamp.exists() or stamp.read_text() != dependencies:
            shutil.rmtree(target, ignore_errors=True)
            target.mkdir()
            if (error := install(language, target)) is not None:
                assert not os.environ.get("CI"), error
                pytest.skip(f"the packages for {language} cannot be installed: {error}")
            stamp.write_text(dependencies)
    return target


def install(language: str, target: Path) -> str | None:
    """Install the packages of one language. Return an error message, or None on success."""
    if language == "node":
        if not (shutil.which("npm") and shutil.which("node")):
            return "there is no Node.js with npm"
        shutil.copy(HERE / "package.json", target)
    for command in commands_in(DIRECTORY)[language]:
        result = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_S_MAX, check=False)
        if result.returncode:
            return (result.stderr or result.stdout)[-500:]
    return None
