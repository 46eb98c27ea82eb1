"""The bytes of a deleted, overwritten or expired value leave the data directory of a running daemon."""

from contextlib import suppress

import pytest

from peernode.limits import ERASE_STEP_PAGES
from peernode.store.schema import PAGE_BYTES

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.journal import await_applied
from ..harness.ordering import await_first_syncs
from ..harness.patched_daemon import patched

TRUSTS_CLOCK = "from peernode.protocol.gc import expired_values; expired_values.JUMP_HOLD_S = 0\n"
"""A patch with which a lone node purges expired values in its first minute too."""
SOON = """from peernode.store.journal import pipeline
pipeline.ERASE_DELAY_S = pipeline.JOURNAL_AGE_MAX_S = pipeline.JOURNAL_DELETE_DELAY_S = 0.5
"""


def files_with(daemon: Daemon, text: bytes) -> list[str]:
    names = []
    for file in daemon.directory.rglob("*"):
        with suppress(FileNotFoundError):
            if file.is_file() and text in file.read_bytes():
                names.append(file.name)
    return names


@pytest.mark.parametrize(
    ("patch", "is_busy"),
    [
        pytest.param(SOON, False, id="soon"),
        pytest.param("", False, id="idle", marks=pytest.mark.long),
        pytest.param("", True, id="busy", marks=pytest.mark.long),
    ],
)
def test_dead_values_leave_all_files(daemons: Daemons, patch: str, is_busy: bool) -> None:
    """Small and large values among thousands of other keys are erased without a further request."""
    a = daemons("a").start(prefix=patched(TRUSTS_CLOCK + patch))
    values = {"small": b"secret" * 5, "large": b"secret" * 17_000}
    with a.connect() as node:
        for size, value in values.items():
            node.put_many((f"{size}/{number}", "public" * (number % 40)) for number in range(2000))
            node.put_many((f"{size}/{fate}", value) for fate in ("deleted", "overwritten", "expired"))
        await_applied(a)
        assert files_with(a, b"secret")
        for size, value in values.items():
            node.delete(f"{size}/deleted")
            node.put(f"{size}/overwritten", "public")
            node.put(f"{size}/expired", value, ttl=0.1)

        def is_erased() -> bool:
            if is_busy:
                node.put_many((f"small/{number}", "busy") for number in range(500))
            return not files_with(a, b"secret")

        wait_until(is_erased)
        assert node.get("large/1999").value == b"public" * 39


@pytest.mark.long
@pytest.mark.parametrize("policy", ["lww", "coordinated", "primary"])
def test_an_erased_history_leaves_all_members(daemons: Daemons, policy: str) -> None:
    """That also holds for databases that are too large to be swept after every write."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    await_first_syncs(a, b)
    with a.connect() as node:
        node.create_keyspace("app", policy, voters=None if policy == "lww" else ["a"])
        node.put_many((f"filler/{number}", bytes(PAGE_BYTES)) for number in range(ERASE_STEP_PAGES))
        for key, value in (("small", b"secret" * 5), ("large", b"secret" * 17_000)):
            node.put(key, value, keyspace="app")
            node.call("kv.put", keyspace="app", key=key, value="public", history=True)
        for daemon in (a, b):
            wait_until(lambda it=daemon: files_with(it, b"secret" * 100))
            await_applied(daemon)
        assert node.call("kv.erase", keyspace="app", prefix="")["erased"] == 2
        wait_until(lambda: not files_with(a, b"secret") + files_with(b, b"secret"))
