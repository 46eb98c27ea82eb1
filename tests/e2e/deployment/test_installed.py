"""Tests that install peernode into virtual environments that have an unrelated package named `protocol`.

The environments share the packages of the test environment, so nothing is downloaded. They do not share its
peernode, which is installed through a .pth file that Python reads only in an environment's own site-packages.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..harness.daemons import environment
from ..harness.old_releases import ROOT, NoHistory, extract_commit

PROTOCOL = {
    "protocol/__init__.py": "OWNER = 'another project'\n",
    "protocol-7.dist-info/METADATA": "Metadata-Version: 2.1\nName: protocol\nVersion: 7\n",
}
"""The files of an unrelated package named `protocol`."""


class VirtualEnv:
    """A virtual environment that contains an unrelated package named `protocol`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        run(sys.executable, "-m", "venv", "--without-pip", directory)
        (self.packages,) = directory.glob("lib/python*/site-packages")
        (self.packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
        for name, content in PROTOCOL.items():
            path = self.packages / name
            path.parent.mkdir()
            path.write_text(content)

    def pip(self, *arguments: str | Path) -> str:
        """Run the test environment's pip on this environment. Return its output, which is normally empty."""
        python = self.directory / "bin" / "python"
        return run(sys.executable, "-P", "-m", "pip", "--quiet", "--python", python, *arguments)

    def __call__(self, program: str, *arguments: str) -> str:
        """Run an installed program, outside of the checkout."""
        return run(self.directory / "bin" / program, *arguments, home=self.directory)


def run(*command: str | Path, home: Path = ROOT) -> str:
    """Run a command, assert that it succeeds, and return its stdout."""
    result = subprocess.run(
        command, cwd=home, env=environment(home), capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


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


@pytest.fixture(params=["wheel", "sdist", "git"])
def source(request: pytest.FixtureRequest) -> str | Path:
    """The argument for `pip install`: a wheel, a source archive or a git URL."""
    if request.param == "git":
        return str(request.getfixturevalue("repository"))
    directory: Path = request.getfixturevalue("archives")
    (archive,) = directory.glob({"wheel": "*.whl", "sdist": "*.tar.gz"}[request.param])
    return archive


@pytest.fixture
def installed(tmp_path: Path, source: str | Path) -> Iterator[VirtualEnv]:
    user = VirtualEnv(tmp_path)
    user.pip("install", "--no-build-isolation", source)
    try:
        yield user
    finally:
        user("peernode", "cluster", "down", "--purge")


@pytest.mark.long(except_for=["wheel"])
def test_an_installation_works_beside_another_protocol(installed: VirtualEnv) -> None:
    """An installation adds only the package `peernode`, leaves `protocol` intact, and can run a cluster."""
    assert installed.pip("check") == ""
    brought = {
        path.name for path in installed.packages.iterdir() if path.suffix not in (".dist-info", ".pth")
    }
    assert brought == {"peernode", "protocol"}
    where = "import peernode, protocol; print(peernode.__file__, protocol.OWNER)"
    assert installed("python", "-c", where) == f"{installed.packages}/peernode/__init__.py another project\n"

    (metadata,) = installed.packages.glob("peernode-*.dist-info/METADATA")
    required = re.findall(r"^Requires-Dist: ([\w-]+)[^;\n]*$", metadata.read_text(), re.MULTILINE)
    assert {"h11", "prometheus-client"} <= set(required), "--http must work without an extra"

    installed("peernode", "cluster", "up", "-n", "3", "--http")
    installed("peernode", "set", "greeting", "hello", "--acks", "2", "--node", "n1")
    found = [installed("peernode", "get", "greeting", "--node", name) for name in ("n1", "n2", "n3")]
    assert found == ["hello"] * 3
    installed("peernode", "cluster", "down")
    nodes = json.loads(installed("peernode", "cluster", "status", "--json"))["nodes"]
    assert [node["state"] for node in nodes] == ["stopped"] * 3


@pytest.mark.parametrize("source", ["wheel"], indirect=True)
def test_the_guide_to_testing_works_from_a_wheel(installed: VirtualEnv) -> None:
    """The guide's tests pass with an installed wheel, whose plugin pytest does not load unless it is asked to."""
    assert "peernode_client" not in installed("python", "-m", "pytest", "--fixtures", "--ignore=lib")
    guide = (ROOT / "docs/guide/testing.md").read_text()
    for name, code in re.findall(r"^```python\n# (\S+)\n(.*?)^```", guide, re.MULTILINE | re.DOTALL):
        (installed.directory / name).write_text(code)
    assert "3 passed" in installed("python", "-m", "pytest", "test_visits.py", "test_faults.py")
