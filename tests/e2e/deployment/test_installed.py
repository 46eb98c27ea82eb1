"""Tests that install peernode into virtual environments that have an unrelated package named `protocol`.

The environments share the packages of the test environment, so nothing is downloaded. They do not share its
peernode, which is installed through a .pth file that Python reads only in an environment's own site-packages.
"""

import json
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..harness.old_releases import ROOT
from .distributions import archives, repository, run, zip_archive

__all__ = ["archives", "repository", "zip_archive"]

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


@pytest.fixture(params=["wheel", "sdist", "zip", "git"])
def source(request: pytest.FixtureRequest) -> str | Path:
    """The argument for `pip install`: a wheel, a source archive, a zip archive of the repository or a git URL."""
    if request.param in ("zip", "git"):
        return str(request.getfixturevalue({"zip": "zip_archive", "git": "repository"}[request.param]))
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


@pytest.mark.long(except_for=["wheel", "zip"])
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
    assert {"httptools", "prometheus-client"} <= set(required), "--http must work without an extra"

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


@pytest.mark.long
@pytest.mark.timeout(300)
def test_an_installation_runs_the_demo_and_the_web_recipes(installed: VirtualEnv) -> None:
    """Outside of the checkout, the demo succeeds, and so do copies of the FastAPI shop and the Django site."""
    installed("peernode", "demo")
    shutil.copytree(ROOT / "docs/recipes", recipes := installed.directory / "recipes", symlinks=True)
    assert "5 passed" in installed("python", "-m", "pytest", "recipes/webapp")
    (installed.packages / "recipes.pth").write_text(f"{recipes}\n")
    assert "runs once: 10 receipts" in installed("python", "recipes/bookshop/demo.py")


def test_an_editable_installation_uses_the_core_of_the_checkout(tmp_path: Path) -> None:
    """`pip install -e` copies nothing, so a change to `protocol/` takes effect at once."""
    user = VirtualEnv(tmp_path)
    user.pip("install", "--no-build-isolation", "--editable", ROOT)
    where = "import os, peernode.protocol.node as core; print(os.path.realpath(core.__file__))"
    assert user("python", "-c", where) == f"{ROOT.resolve()}/protocol/node.py\n"
    assert not (user.packages / "peernode").exists()
