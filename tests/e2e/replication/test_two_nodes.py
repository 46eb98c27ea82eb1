"""Basic replication between two real daemons, and its survival of signals, crashes and node loss."""

import json
import os
import shutil
import signal

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.patched_daemon import patched

INTERRUPTED = """
import signal, sys
class Interrupt:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)
class Finder:
    def find_spec(name, path, target=None):
        if name == "trio":
            Interrupt()
sys.meta_path.insert(0, Finder)
"""


@pytest.mark.fast
def test_two_daemons_share_a_key(daemons: Daemons) -> None:
    """`run` and `run --seed ADDRESS` form a replicating two-node cluster without further options."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)

    with a.connect() as on_a, b.connect() as on_b:
        on_a.put("k", "from a")
        assert wait_until(lambda: on_b.get("k")).value == b"from a"
        on_b.put("k", "from b")
        wait_until(lambda: on_a.get("k").value == b"from b")
        wait_until(lambda: [m["state"] for m in on_a.members()] == ["alive", "alive"])


def test_token_gives_read_your_writes_on_another_node(daemons: Daemons) -> None:
    """A read with a write's token always sees that write on another node, even in a coordinated keyspace."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)

    with a.connect() as on_a, b.connect() as on_b:
        on_a.create_keyspace("bank", "coordinated", voters=["a"])
        for keyspace in ("default", "bank"):
            for n in range(50):
                token = on_a.call("kv.put", keyspace=keyspace, key="k", value=b"%d" % n)["token"]
                response = on_b.call("kv.get", keyspace=keyspace, key="k", after=token)
                assert (keyspace, response["value"]) == (keyspace, b"%d" % n)


def test_cluster_survives_permanent_loss_of_founder(daemons: Daemons) -> None:
    """After the founder's data directory is deleted, another member can still invite a new node."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    with a.connect() as on_a, b.connect() as on_b:
        on_a.put("k", "v")
        wait_until(lambda: on_b.get("k"))
    a.kill()
    shutil.rmtree(a.directory)

    invited = daemons.command("invite", "--node", "b")
    assert invited.returncode == 0, invited.stderr
    (line,) = invited.stdout.splitlines()
    assert line.startswith("peernode run --ticket pn1")
    c = daemons("c").start(*line.split()[2:])

    assert c.ready.endswith("(through b)")
    with c.connect() as on_c:
        assert on_c.get("k").value == b"v"


@pytest.mark.long
def test_terminated_node_leaves_and_rejoins(daemons: Daemons) -> None:
    """SIGTERM makes a member `left`, not `dead`, and its next `run` rejoins without options."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)

    assert b.terminate() == 0
    assert a.state_of("b") == "left"
    b.start()
    wait_until(lambda: a.state_of("b") == "alive")


@pytest.mark.fresh_interpreter
def test_an_interrupt_during_the_start_is_not_lost(daemons: Daemons) -> None:
    """Ctrl-C stops the daemon even if it arrives in an import callback, where Python ignores exceptions."""
    a = daemons("a")
    a.launch(prefix=patched(INTERRUPTED))
    assert a.wait() == 130


def test_sighup_causes_graceful_leave(daemons: Daemons) -> None:
    """SIGHUP stops a daemon like SIGTERM, unless it runs under nohup."""
    a = daemons("a").start(prefix=("nohup",))
    b = daemons("b").start(
        "--seed", a.address, prefix=("env", "--default-signal=HUP")
    )  # the tests themselves may run under nohup
    for daemon in (a, b):
        os.kill(daemon.pid, signal.SIGHUP)

    assert b.wait() == 0
    assert a.state_of("b") == "left"


@pytest.mark.long
def test_no_acknowledged_write_is_lost_in_twenty_kills(daemons: Daemons) -> None:
    """After twenty rounds of writing to both nodes and crashing one, both nodes have every write."""
    nodes = [daemons("a").start()]
    nodes.append(daemons("b").start("--seed", nodes[0].address))
    written: dict[bytes, bytes] = {}
    for round_ in range(20):
        for node in nodes:
            with node.connect() as client:
                write_some(client, f"{round_}/{node.name}", written)
        victim = nodes[round_ % 2]
        victim.kill()
        victim.start()

    for node in nodes:
        with node.connect() as client:
            wait_until(lambda c=client: {item.key: item.value for item in c.scan()} == written)


def write_some(client: Client, prefix: str, written: dict[bytes, bytes]) -> None:
    requests = [("kv.put", {"key": f"{prefix}/{n}", "value": f"{n}"}) for n in range(20)]
    for (_, params), response in zip(requests, client.call_many(requests), strict=True):
        assert isinstance(response, dict), response
        written[params["key"].encode()] = params["value"].encode()


def test_sync_status_lists_members_missing_a_key(daemons: Daemons) -> None:
    """`sync status --keys` shows a key as missing on a dead member, and as synced once that returns."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)

    def state_of(key: str) -> tuple[str, list[str]]:
        shown = daemons.command("sync", "status", "--keys", key, "--json", "--node", "a").stdout
        (record,) = json.loads(shown)["items"]
        return record["state"], record["missing"]

    with a.connect() as node:
        node.put("before", "1", acks=1)
        wait_until(lambda: state_of("before") == ("synced", []))
        b.kill()
        wait_until(lambda: a.state_of("b") == "dead")
        node.put("after", "2")
        assert state_of("after") == ("not synced", ["b"])
        b.start()
        wait_until(lambda: state_of("after") == ("synced", []))
