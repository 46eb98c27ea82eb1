"""Runs the code of a released commit, which is extracted from git once per test run."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ..e2e.harness.daemons import Daemon
from ..e2e.harness.old_releases import NoHistory, extract_commit, skip
from . import COMMITS, NEWEST


def release_cases(since: str = COMMITS[0]) -> list[object]:
    """Return a test parameter for each release from `since` on. All but the newest are left to the long run."""
    commits = COMMITS[COMMITS.index(since) :]
    return [pytest.param(commit, marks=[] if commit == NEWEST else pytest.mark.long) for commit in commits]


def upgrade_together(*nodes: Daemon) -> None:
    """Stop all `nodes`, and only then start them with today's code, at their former addresses."""
    for node in nodes:
        assert node.terminate() == 0
    for node in nodes:
        node.launch(listen=node.address)
    for node in nodes:
        node.await_ready()


def released_code(commit: str, directories: pytest.TempPathFactory) -> str:
    """Return a PYTHONPATH that selects the code of a commit. Skip the test if the clone lacks that commit."""
    directory = directories.getbasetemp() / f"release-{commit}"
    if directory.exists():
        return str(directory)
    try:
        extract_commit(commit, directory, "peernode", "protocol")
    except NoHistory as missing:
        skip(missing)
    with released(str(directory)):
        where = [sys.executable, "-P", "-c", "import peernode; print(peernode.__file__)"]
        assert Path(subprocess.check_output(where, text=True).strip()).is_relative_to(directory)
    return str(directory)


@contextmanager
def released(code: str) -> Iterator[None]:
    """Make every process that is started within the block run `code`, a result of `released_code`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", code)
        patch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)  # or each process would compile it again
        yield
