"""Daemons with deliberate bugs (mutants), which show that the chaos checks can detect failures."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from peernode.sandbox.process import DetachedProcess, spawn

from ..e2e.harness.patched_daemon import patched

ROOT = Path(__file__).parents[2]

COMMIT_MUTANT_CODE = """
import sys
sys.path.append({root!r})
from pytest import MonkeyPatch
from tests.sim.commit.mutants import BUGS
BUGS[{name!r}](MonkeyPatch())
"""
"""A code template that activates a commit protocol mutant from tests/sim/commit/mutants.py."""

DAEMON_MUTANTS = {
    "repeats-a-value": """
from peernode.api.data import kv
Put, before = kv.Put, {}
def put(ref, keyspace, key, value, **others):
    if keyspace == "default":
        before[key] = [*before.get(key, []), value]
        value = before[key][-2 if len(before[key]) % 5 == 0 else -1]
    return Put(ref, keyspace, key, value, **others)
kv.Put = put
""",
    "grants-twice": """
from peernode.features.locks.lease_tracking import LockTracker
LockTracker.remaining_s = lambda *_: 0.0
""",
}
"""Patches by mutant name. One stores the previous value on every fifth write, and one grants held locks."""


def code_of(name: str) -> str:
    """Return the code that a daemon runs at startup to activate the mutant `name`."""
    return (
        DAEMON_MUTANTS[name]
        if name in DAEMON_MUTANTS
        else COMMIT_MUTANT_CODE.format(root=str(ROOT), name=name)
    )


@contextmanager
def mutant_daemons(name: str) -> Iterator[None]:
    """Start every local cluster daemon with the mutant `name` during the block. An empty name means none."""
    prefix = patched(code_of(name)) if name else ()

    def spawn_broken(command: list[str], environment: dict[str, str], log: Path) -> DetachedProcess:
        return spawn([*prefix, *command], environment, log)

    with patch("peernode.sandbox.launcher.spawn", spawn_broken):
        yield
