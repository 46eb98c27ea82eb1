"""Installs a service under an imitation of systemd."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from peernode.cli import unit_files
from peernode.cli.root import run

from ..harness.daemons import Daemons
from ..nat.shops import systemctl


@pytest.fixture
def install(daemons: Daemons, tmp_path: Path, monkeypatch, capsys):
    """Yield a function that installs a unit under the stand-in for systemd, and returns the exit code and stderr."""
    (units := tmp_path / "units").mkdir()
    script = shlex.join([sys.executable, "-IS", systemctl.__file__, str(units)])
    for program, text in (("systemctl", f'exec {script} "$@"'), ("journalctl", "echo from the journal")):
        (tmp_path / program).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    monkeypatch.setattr(unit_files, "DIRECTORY", units)
    monkeypatch.chdir(tmp_path)

    def installed(line: str) -> tuple[int, str]:
        return run(["service", "--install", *shlex.split(line)]), capsys.readouterr().err

    yield installed
    subprocess.run([tmp_path / "systemctl", "power-cut"], check=True)
