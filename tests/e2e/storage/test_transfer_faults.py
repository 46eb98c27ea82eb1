"""Tests transfers of blobs on disks that really fill up, and what the status commands say about them."""

import os
from contextlib import ExitStack, suppress

import pytest

from peernode.client.blobs import Blobs
from peernode.text.progress import ERASE_LINE
from tests.e2e.bridges.running import NODES
from tests.e2e.harness.full_disk import small_disk
from tests.e2e.harness.patched_daemon import patched
from tests.soak.bulk_faults.machines import filled, three_machines
from tests.soak.bulk_faults.schedule import LOW_DISK_BYTES, Schedule, play
from tests.waiting import wait_until

SEED = 5
BLOB_BYTES = 512 << 10
SILENCE = "from peernode.features.blobs import service\nservice.BLOB_SILENT_S = {}"
GATED_FETCHES = """
import os, trio
from peernode.features.blobs.fetcher import Fetcher
fetch = Fetcher._fetch
async def gated(*arguments):
    while not os.path.exists("{gate}"):
        await trio.sleep(0.01)
    return await fetch(*arguments)
Fetcher._fetch = gated
"""
"""Code that holds up a daemon's transfers of blobs until the file `gate` exists."""


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    with three_machines(tmp_path_factory.mktemp("home")) as running:
        yield running


def write_blob(client, key):
    with Blobs(client, "default").upload(BLOB_BYTES) as upload:
        upload.add(os.urandom(BLOB_BYTES))
        client.put(key, upload.finish().packed)


def peer_view(client, name):
    return next(it for it in client.sync_status()["peers"] if it["name"] == name)


def missing_on(client, key):
    return client.call("sync.keys", prefix=key)["items"][0]["missing"]


def test_nothing_says_synced_while_a_node_lacks_a_blob(machines):
    """A node has a write but no room for its blob. It and the writer report this until the blob has arrived."""
    command = machines.bridges.command
    with machines.connect("n1") as lacking, machines.connect("n2") as writer:
        with filled(machines.data_dir("n1"), LOW_DISK_BYTES):
            write_blob(writer, "video")
            wait_until(lambda: "cannot fetch 512.0 KiB" in str(lacking.health()["reasons"]))
            status = lacking.sync_status()
            assert (status["in_sync"], status["bytes_done"], status["bytes_remaining"]) == (
                False,
                0,
                BLOB_BYTES,
            )
            expected = {"ahead": 0, "pending_blobs": 1, "bytes_remaining": BLOB_BYTES}
            wait_until(lambda: expected.items() <= peer_view(writer, "n1").items())
            assert not writer.sync_status()["in_sync"]
            wait_until(lambda: missing_on(writer, "video") == missing_on(lacking, "video") == ["n1"])
            table = command("sync", "status").stdout
            assert "this node is receiving: 0 bytes of 512.0 KiB (0 %), 512.0 KiB remaining" in table
            assert "in sync" not in table.replace("not in sync: ", "")
            wait_until(lambda: "cannot fetch 512.0 KiB" in command("doctor").stdout)
        machines.wait_until_in_sync(*NODES)
        wait_until(
            lambda: not missing_on(writer, "video") and "fetch" not in str(lacking.health()["reasons"])
        )


def test_silent_member_is_not_in_sync(machines):
    """A member that cannot say which blobs it has is shown as unconfirmed, although it has all writes."""
    with machines.connect("n1") as client:
        write_blob(client, "photo")
        machines.wait_until_in_sync("n1")
        machines.cluster.pause(["n3"])
        try:
            status = client.sync_status()
        finally:
            machines.cluster.resume(["n3"])
    assert (status["in_sync"], status["peers"][1]["pending_blobs"]) == (False, None)
    machines.wait_until_in_sync(*NODES)


def test_joining_node_shows_a_progress_bar(daemons, monkeypatch):
    """`run` draws a bar on its terminal while a blob is outstanding, and erases it when the blob has arrived."""
    monkeypatch.setenv("TERM", "xterm")
    first, joiner, screen = daemons("first").start(), daemons("joiner"), bytearray()
    with first.connect() as client:
        write_blob(client, "video")
    master, slave = os.openpty()
    os.set_blocking(master, False)

    def last_line():
        with suppress(BlockingIOError):
            screen.extend(os.read(master, 1 << 16))
        return screen.decode().rpartition(ERASE_LINE)[2]

    with os.fdopen(master), os.fdopen(slave), small_disk(joiner.directory, 128), ExitStack() as stack:
        with filled(joiner.directory, LOW_DISK_BYTES):
            joiner.launch(
                "--seed", first.address, prefix=("sh", "-c", f'exec "$@" 2>{os.ttyname(slave)}', "sh")
            )
            stack.callback(joiner.kill)
            wait_until(lambda: last_line() == f"fetching data [{'-' * 20}] 0 bytes of 512.0 KiB (0 %)")
        with joiner.connect() as client:
            wait_until(lambda: "fetching data" not in last_line() and client.sync_status()["in_sync"])


@pytest.mark.parametrize("is_stalled", [False, True], ids=["arriving", "stalled"])
def test_a_missing_blob_is_a_fault_only_if_its_transfer_stalls(daemons, tmp_path, is_stalled):
    """The socket and `health` agree, also on another member. `sync status` always says that data is missing."""
    gate = tmp_path / "gate"
    patches = GATED_FETCHES.format(gate=gate) + SILENCE.format(0 if is_stalled else 1e9)
    first = daemons("first").start()
    second = daemons("second").start("--seed", first.address, prefix=patched(patches))
    commands = ("health", "--node", "second"), ("health", "--all", "--node", "first")
    wait_until(lambda: not any(daemons.command(*it).returncode for it in commands))
    with first.connect() as writer, second.connect() as lacking:
        write_blob(writer, "video")
        wait_until(lambda: "512.0 KiB" in str(lacking.health()))
        health = lacking.health()
        assert (health["healthy"], "is_awaited" in health) == (not is_stalled, not is_stalled)
        assert [daemons.command(*it).returncode for it in commands] == [8 * is_stalled] * 2
        assert not lacking.sync_status()["in_sync"]
        gate.touch()
        wait_until(lambda: lacking.health() == {"healthy": True, "reasons": []})


def test_one_fault_schedule(machines):
    """A file arrives whole despite faults in mid-transfer. `python -m tests.soak.bulk_faults` runs more seeds."""
    play(machines, Schedule.from_seed(SEED))
