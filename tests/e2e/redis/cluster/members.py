"""Starts members with both Redis ports, and places sharded keyspaces on them."""

from itertools import count
from typing import NamedTuple

from peernode.protocol.keyspaces.placement import Placement

from ....waiting import wait_until
from ...harness.daemons import Daemon, Daemons
from ...harness.patched_daemon import patched
from ...sharding.deadlines import LONG_DEADLINES
from ..resp import RespClient, split_array
from ..servers import free_port

SHARDS = 4

PATCHES = f"""
from peernode.protocol import limits
limits.COMMAND_ROWS_MAX = 1000
{LONG_DEADLINES}
"""
ENDS_TAKEOVER = "serve.Config = partial(serve.Config, shard_takeover_s=3.0)\n"
"""A takeover ends only at its deadline if its request is lost, as it can be while a new process settles its links."""


class Member(NamedTuple):
    """A daemon, with its ordinary Redis port and its Redis Cluster port."""

    daemon: Daemon
    port: int
    cluster_port: int


def start(daemons: Daemons, name: str, *options: str, patch: str = "") -> Daemon:
    seed = ("--seed", daemons.all[0].address) if daemons.all else ()
    return daemons(name).start(*options, *seed, prefix=patched(PATCHES + patch))


def start_with_ports(daemons: Daemons, name: str, *options: str, patch: str = "") -> Member:
    port, cluster_port = free_port(), free_port()
    ports = ("--redis", f"127.0.0.1:{port}", "--redis-cluster", f"127.0.0.1:{cluster_port}")
    return Member(
        start(daemons, name, *ports, "--tag", "ports=yes", *options, patch=patch), port, cluster_port
    )


def restart(daemons: Daemons, member: Member, *, patch: str = "") -> None:
    """Start a stopped member with its previous addresses, and wait until it serves its shards again."""
    ports = ("--redis", f"127.0.0.1:{member.port}", "--redis-cluster", f"127.0.0.1:{member.cluster_port}")
    daemon = member.daemon
    daemon.start(
        *ports, "--tag", "ports=yes", listen=daemon.address, prefix=patched(PATCHES + ENDS_TAKEOVER + patch)
    )
    await_members(daemons)
    await_placement(daemons, "redis")


def create(daemons: Daemons, keyspace: str, *, replicas: int = 1, on: str = "ports=yes") -> None:
    await_members(daemons)
    with daemons.all[0].connect() as client:
        client.create_keyspace(keyspace, shards=SHARDS, replicas=replicas, on=on)
    await_placement(daemons, keyspace)


def await_members(daemons: Daemons) -> None:
    daemons.await_links()
    wait_until(
        lambda: all(daemons.all[0].state_of(it.name) == "alive" for it in daemons.all), what="all members"
    )


def await_placement(daemons: Daemons, keyspace: str) -> None:
    def is_placed(daemon: Daemon) -> bool:
        with daemon.connect() as client:
            placements = [it["placement"] for it in client.keyspaces() if it["name"] == keyspace]
        return any(it is not None and it["state"] == "ok" for it in placements)

    wait_until(lambda: all(map(is_placed, daemons.all)), what=f"the replicas of {keyspace}")


def listed_ports(member: Member) -> set[int]:
    """Return the cluster ports in a member's CLUSTER SLOTS. The library name keeps this apart from other clients."""
    with RespClient(member.cluster_port) as client:
        rows = client.ask(("CLIENT", "SETINFO", "LIB-NAME", "observer"), ("CLUSTER", "SLOTS"))[1]
    return {int(split_array(split_array(row)[2])[1][1:]) for row in split_array(rows)}


def await_masters(*members: Member) -> None:
    """Wait until each of these members lists exactly them as masters."""
    ports = {it.cluster_port for it in members}
    wait_until(lambda: all(listed_ports(it) == ports for it in members), what="the masters")


def scan_all(client: RespClient, count: int = 70) -> list[bytes]:
    """Return the encoded keys of a whole scan, sorted. Every cursor must fit a JavaScript number."""
    keys, cursor = list[bytes](), 0
    while True:
        head, page = split_array(client("SCAN", cursor, "COUNT", count))
        keys += split_array(page)
        assert int(head.split()[1]) < 1 << 53
        if not (cursor := int(head.split()[1])):
            return sorted(keys)


def key_in(shard: int) -> str:
    """Return a key of a shard. It is a hash tag, so any suffix keeps it in the same hash slot."""
    return next(key for it in count() if Placement(SHARDS).shard_of((key := f"{{{it}}}").encode()) == shard)


KEYS = [key_in(shard) for shard in range(SHARDS)]
