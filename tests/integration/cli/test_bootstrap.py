"""Tests of how the `bin/peernode` launcher creates and reuses a checkout's virtual environment."""

import os
import shutil
import socket
import subprocess
import sys
import venv
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from zipfile import ZipFile

import pytest

from peernode.version import VERSION

from ...waiting import DEADLINE_S

BIN = Path(__file__).parents[3] / "bin"


def test_a_moved_checkout_runs_its_own_source(tmp_path: Path) -> None:
    """The launcher updates the source path in the virtual environment of a moved checkout.

    The old path would refer to other code after a copy, and to nothing after a move.
    """
    root = tmp_path / "a checkout"
    packages, python = root / ".venv/lib/python3.15/site-packages", root / ".venv/bin/python"
    packages.mkdir(parents=True)
    python.parent.mkdir()
    shutil.copytree(BIN, root / "bin")
    shutil.copy(BIN / "requirements.txt", root / ".venv/.requirements.txt")
    (packages / "peernode-source.pth").write_text("/old/place\n")
    python.write_text(
        '#!/bin/sh\ncat "$(dirname "$0")"/../lib/python3.15/site-packages/peernode-source.pth\n'
    )
    python.chmod(0o755)

    done = subprocess.run(
        [root / "bin/peernode"], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert (done.stdout, done.stderr) == (f"{root.resolve()}\n", "")


@pytest.fixture
def offline(tmp_path: Path) -> Callable[..., subprocess.CompletedProcess[str]]:
    """Return a function that runs a fresh checkout with a given Python and an unreachable package index."""
    root = tmp_path / "a checkout"
    shutil.copytree(BIN, root / "bin")
    for name in ("peernode", "protocol", "pyproject.toml"):
        (root / name).symlink_to(BIN.parent / name)
    kept = {name: text for name, text in os.environ.items() if not name.startswith(("PIP_", "UV_"))}

    def run(python: str) -> subprocess.CompletedProcess[str]:
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            index = f"http://127.0.0.1:{closed.getsockname()[1]}"
            own = {"PIP_INDEX_URL": index, "UV_DEFAULT_INDEX": index, "PIP_CONFIG_FILE": os.devnull}
            env = kept | own | {"PEERNODE_PYTHON": python}
            return subprocess.run(
                [root / "bin/peernode", "--version"], env=env, capture_output=True, text=True
            )

    return run


@pytest.mark.slow
def test_a_first_run_without_a_network(
    offline: Callable[..., subprocess.CompletedProcess[str]], tmp_path: Path
) -> None:
    """The offline error names two remedies, and both work: pre-downloaded wheels and system packages."""
    venv.create(tmp_path / "bare")
    bare, root = str(tmp_path / "bare/bin/python"), tmp_path / "a checkout"
    _, first, second = offline(bare).stderr.splitlines()
    assert first.endswith("python3 -m pip download -r bin/requirements.txt -d wheels")
    assert "install system packages for anyio>=" in second

    wheel = root / "wheels/carried-1-py3-none-any.whl"
    wheel.parent.mkdir()
    with ZipFile(wheel, "w") as packed:
        packed.writestr("carried-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: carried\nVersion: 1\n")
        packed.writestr("carried-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        packed.writestr("carried-1.dist-info/RECORD", "")
    pinned = (root / "bin/requirements.txt").read_text()
    (root / "bin/requirements.txt").write_text(
        f"carried==1 --hash=sha256:{sha256(wheel.read_bytes()).hexdigest()}"
    )
    offline(bare)
    assert list(root.glob(".venv/lib/*/site-packages/carried-1.dist-info"))

    (root / "bin/requirements.txt").write_text(pinned)
    assert offline(sys.executable).stdout == f"peernode {VERSION}\n"
