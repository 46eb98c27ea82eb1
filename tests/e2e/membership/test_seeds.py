"""Joining through seeds that start late, run on the same machine, or are the node itself."""

import socket

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..redis.servers import free_port


def test_a_seed_may_start_last(daemons: Daemons) -> None:
    """A joiner whose seed is down waits and logs that once, instead of failing for lack of a ticket."""
    a = daemons("a").start()
    a.terminate()
    b = daemons("b")
    b.launch("--seed", a.address)
    wait_until(lambda: f'join.waiting why="no member answers: {a.address}: ' in b.log.read_text())

    a.start(listen=a.address)
    assert b.await_ready().ready.endswith("(through a)")
    assert b.log.read_text().count("join.waiting") == 1


def test_seed_may_be_the_local_host_name(daemons: Daemons) -> None:
    """A local daemon issues a ticket automatically even if the seed is given by host name."""
    a = daemons("a").start()
    port = a.address.rpartition(":")[2]
    assert daemons("b").start("--seed", f"{socket.gethostname()}:{port}").ready.endswith("(through a)")


def test_daemons_may_share_a_port_at_different_addresses(daemons: Daemons) -> None:
    """A seed with the node's own port but another IP address is not mistaken for the node itself."""
    a = daemons("a").start()
    port = a.address.rpartition(":")[2]
    assert daemons("b").start("--seed", a.address, listen=f"127.0.0.2:{port}").ready.endswith("(through a)")


def test_new_node_cannot_be_its_own_only_seed(daemons: Daemons) -> None:
    """A new node whose only seed is its own address exits with a hint to start without --seed."""
    address = f"127.0.0.1:{free_port()}"
    a = daemons("a")
    a.launch("--seed", address, listen=address)
    assert a.wait() == 7
    assert a.log.read_text().splitlines() == [
        f"peernode: error: cannot join through {address}: that is this node's own address",
        "peernode: hint: the first node of a cluster starts without --seed",
    ]


def test_the_first_node_may_be_its_own_seed_later(daemons: Daemons) -> None:
    """The founder can restart with itself as a seed, under any name, so all nodes can share a seed list."""
    a = daemons("a").start()
    wait_until((a.directory / "others").exists)
    a.terminate()
    port = a.address.rpartition(":")[2]
    assert a.start("--seed", f"localhost:{port}", listen=a.address).ready.endswith("(alone)")
