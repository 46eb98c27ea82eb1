"""peernode works on other builds of Python, and with the oldest dependencies. The builds come from conda-forge."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from .e2e.harness.old_releases import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]
HAS_MICROMAMBA = shutil.which("micromamba") is not None
SUPPORTED = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
"""The versions of Python that the package's classifiers name."""


def run(*command, **variables):
    result = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def install_python(directory, version):
    run("micromamba", "create", "-q", "-y", "-p", directory, "-c", "conda-forge", f"python={version}")
    return directory / "bin/python3"


@pytest.mark.skipif(not HAS_MICROMAMBA, reason="micromamba is not installed")
@pytest.mark.parametrize("version", [*SUPPORTED, pytest.param("3", id="newest")])
def test_the_demo_runs_in_a_fresh_clone(tmp_path, version):
    """`bin/peernode demo` installs the pinned dependencies of the last commit, and succeeds."""
    python = install_python(tmp_path / "python", version)
    run("git", "clone", "-q", ".", tmp_path / "clone")
    run(tmp_path / "clone/bin/peernode", "demo", PEERNODE_PYTHON=str(python))


def test_the_oldest_dependencies_suffice():
    """The demo and some tests pass with the oldest packages that are allowed, and the oldest SQLite."""
    sqlite = "oldest" if HAS_MICROMAMBA and shutil.which("cc") else "here"
    run(sys.executable, "-m", "tests.soak.oldest_dependencies", "--sqlite", sqlite)
