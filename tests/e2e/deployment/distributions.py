"""Builds the archives and the git repository from which peernode is installed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ..harness.daemons import environment
from ..harness.old_releases import ROOT, NoHistory, extract_commit, git


def run(*command: str | Path, home: Path = ROOT) -> str:
    """Run a command, assert that it succeeds, and return its stdout."""
    result = subprocess.run(
        command, cwd=home, env=environment(home), capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def run_installer(command: str, home: Path) -> Path:
    """Run a command of uv or pipx as a user with this home. Return the directory with `peernode`.

    This needs a package index, from which it first gets the installer.
    """
    if not (tools := home / "installer").exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", tools]
        subprocess.run([*pip, command.split()[0]], check=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
    variables = {
        "HOME": str(home),
        "PATH": f"{tools}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(tools),
        "UV_PYTHON": sys.executable,
    }
    subprocess.run(command, shell=True, cwd=home, env=inherited | variables, check=True)
    return home / ".local/bin"


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a wheel and a source archive of this checkout."""
    directory = tmp_path_factory.mktemp("archives")
    run(sys.executable, "-P", "-m", "hatchling", "build", "--directory", directory)
    return directory


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The git URL of a new repository with the contents of HEAD.

    The checkout itself may be shallow. pip requests a partial clone, and git respawns itself endlessly when making
    one from a local shallow repository.
    """
    directory = tmp_path_factory.mktemp("repository")
    try:
        extract_commit("HEAD", directory)
    except NoHistory as error:
        pytest.skip(str(error))
    identity = ("-c", "user.name=somebody", "-c", "user.email=somebody@localhost")
    for command in (("init",), ("add", "--all"), (*identity, "commit", "--message", "all")):
        run("git", *command, home=directory)
    return f"git+{directory.as_uri()}"


@pytest.fixture(scope="module")
def zip_archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A zip archive of HEAD, as the sites that host repositories offer it."""
    archive = tmp_path_factory.mktemp("zip") / "peernode-main.zip"
    try:
        archive.write_bytes(git("archive", "--format=zip", "--prefix=peernode-main/", "HEAD"))
    except NoHistory as error:
        pytest.skip(str(error))
    return archive
