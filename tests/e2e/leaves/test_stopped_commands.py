"""A command that a node expects and lacks is a problem, with its cause, on that node and on the leaf's member."""

import signal
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..bridges.running import BridgeProcess
from ..harness.leaves import start_leaf
from ..harness.patched_daemon import patched
from .fleets import Fleet, database, fleet

__all__ = ["fleet"]

AS_SERVICE = ("sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "sh")


def test_a_leaf_misses_its_receiver_and_its_responder(fleet: Fleet, tmp_path: Path) -> None:
    """One is killed and one is refused. Both stay missing after a reboot, until they return or are dismissed."""
    leaf = fleet.leaf("shop", "read docs", docs="manual")
    responder = fleet.start("shop", "reply", "shop", "--", "sh")
    words = "files", tmp_path / "docs", "--receive-only", "-k"
    assert fleet.command("shop", *words, "typo", "--subdirectory", "a").returncode == 7
    wait_until(lambda: "reply" in "".join(it.read_text() for it in fleet.daemons.home.rglob("own-bridges")))
    responder.kill()
    leaf.kill()
    start_leaf(leaf)

    def names_both(text: str) -> bool:
        return (
            "`reply shop`: it has stopped (it has not started" in text and "that, this node is a leaf" in text
        )

    with fleet.hub.connect() as hub:
        (row,) = wait_until(
            lambda: [it for it in hub.call("leaf.list")["items"] if names_both(str(it["problems"]))]
        )
    assert (row["healthy"], [it["state"] for it in row["bridges"]]) == (False, ["stopped"] * 2)
    assert names_both(fleet.command("shop", "health").stdout)
    fleet.start("shop", *words, "docs")
    responder.start()
    with leaf.connect() as site:
        wait_until(lambda: site.health()["healthy"])
        responder.process.send_signal(signal.SIGINT)
        responder.process.wait()
        assert site.health()["healthy"]
        fleet.bridges[1].stop()
        assert "stopped (it got SIGTERM)" in str(site.call("node.ok_to_stop")["reasons"])
        site.call("store.seen")
        assert site.health()["healthy"]


@pytest.mark.long
def test_a_member_misses_a_service_but_not_what_a_person_has_ended(fleet: Fleet, tmp_path: Path) -> None:
    """The collector is stopped as at a shutdown, and does not return. The directory has an unsent file."""
    fleet.hub.terminate()
    fleet.hub.start(prefix=patched("import peernode.admin.claims.bridges as it; it.RETURN_S = 0"))
    (tills := tmp_path / "tills").mkdir()
    (docs := tmp_path / "docs").mkdir()
    (docs / "large").write_bytes(bytes(2 << 20))
    words = ["sql", "keep", str(tills), "-k", "till/*", "--receive-only"]
    home = ("env", f"PEERNODE_HOME={fleet.daemons.home}")
    fleet.bridges.append(collector := BridgeProcess(tmp_path / "log", "hub", words, prefix=home + AS_SERVICE))
    by_hand = fleet.start("hub", "files", docs, "--max-file-size", "1MiB")
    with fleet.hub.connect() as hub:
        fleet.wait_for(lambda: len(list(hub.scan(keyspace="bridges"))) == 2)
        collector.stop()
        by_hand.stop()
        (reason,) = wait_until(lambda: len(it := hub.health()["reasons"]) == 1 and it)
        assert reason.startswith(f"`sql keep {tills}`: it has stopped (it got SIGTERM)")
        hub.call("bridge.dismiss", place=str(tills))
        assert hub.health()["healthy"]


@pytest.mark.long
def test_a_wrong_path_or_keyspace_of_sql_keep_is_a_problem(fleet: Fleet, tmp_path: Path) -> None:
    """A sender's file is missing, a service's is a directory, and a copy's keyspace does not exist."""
    leaf = fleet.leaf("shop", "write till", till="lww")
    home = ("env", f"PEERNODE_HOME={fleet.daemons.home}")
    impatient = patched("import peernode.bridges.sql_keep.sender.sending_loop as it; it.BEHIND_WARNING_S = 0")
    (tmp_path / "directory").mkdir()
    for node, name, options, prefix in (
        ("shop", "till.db", "-k till --send-only", impatient),
        ("shop", "directory", "-k till --send-only", AS_SERVICE),
        ("hub", "copy.db", "-k typo --receive-only", impatient),
    ):
        words = ["sql", "keep", str(tmp_path / name), *options.split()]
        fleet.bridges.append(BridgeProcess(tmp_path / f"{name}.log", node, words, prefix=home + prefix))
    with leaf.connect() as site, fleet.hub.connect() as hub:
        wait_until(lambda: "an application to write to till.db; check the path" in str(site.health()))
        wait_until(lambda: "is a directory" in str(site.health()))
        wait_until(lambda: "'typo' does not exist" in "".join(hub.health()["reasons"]))
        site.call("store.seen")
        database(tmp_path / "till.db")
        hub.create_keyspace("typo", "lww")
        wait_until(lambda: site.health()["healthy"] and hub.health()["healthy"])
