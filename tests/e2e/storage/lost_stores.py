"""Forms a cluster, and removes the store of a member."""

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons


def founder_and_member(daemons: Daemons) -> tuple[Daemon, Daemon]:
    """Start two daemons that can be partitioned, with a keyspace `bank` whose only voter is the second."""
    a, b = daemons("a"), daemons("b")
    for daemon in (a, b):
        daemon.faults.write_text("{}")
    a.start()
    b.start("--seed", a.address)
    with b.connect() as client:
        client.create_keyspace("bank", "coordinated", voters=["b"])
        client.put("k", "before", keyspace="bank")
    wait_until(lambda: b.address in (a.directory / "others").read_text(), what="a to note where b is")
    return a, b


def lose_store(daemon: Daemon) -> None:
    daemon.kill()
    for file in daemon.directory.glob("store.sqlite*"):
        file.unlink()
