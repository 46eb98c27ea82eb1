"""Redis commands on a node that has lost only its link to a shard's primary."""

import pytest

from peernode.frontends.redis.resp.encoder import OK, bulk, number

from ....waiting import wait_until
from ...harness.daemons import Daemons, cut
from ..resp import RespClient
from .members import KEYS, await_masters, create, listed_ports, start_with_ports

NOTICES_SILENCE = "serve.Config = partial(serve.Config, silence_s=2.0)"
READ_MODIFY_WRITE = "return redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1)"


@pytest.mark.long
@pytest.mark.parametrize("replicas", [2, 3])
def test_another_replica_relays(daemons: Daemons, replicas: int) -> None:
    """Commands still run at the primary, whether or not the node has a replica, and clients are still sent there."""
    for name in "abc":
        (daemons.home / f"{name}.faults").write_text("{}")
    members = [start_with_ports(daemons, name, patch=NOTICES_SILENCE) for name in "abc"]
    create(daemons, "redis", replicas=replicas)
    await_masters(*members)
    by_name = {it.daemon.name: it for it in members}
    with members[0].daemon.connect() as admin:
        ready = admin.keyspace("redis")["placement"]["map"][0]["ready"]
    primary, (entry,) = by_name[ready[0]], [by_name[it] for it in by_name.keys() - ready[:2]]
    cut(entry.daemon, primary.daemon)
    cut(primary.daemon, entry.daemon)

    def has_noticed() -> bool:
        with entry.daemon.connect() as admin:
            return ready[0] not in admin.keyspace("redis")["placement"]["map"][0]["ready"]

    wait_until(has_noticed, what="the cut to be noticed")
    key = KEYS[0]
    with RespClient(entry.port) as relayed, RespClient(primary.cluster_port) as direct:
        for _ in range(20):
            assert [it("EVAL", READ_MODIFY_WRITE, 1, key) for it in (relayed, direct)] == [OK, OK]
        assert relayed.ask(("GET", key), ("WAIT", 1, 0), ["DBSIZE"]) == [bulk(b"40"), number(1), number(1)]
    with RespClient(entry.cluster_port) as routed:
        assert routed("GET", key).endswith(b" 127.0.0.1:%d\r\n" % primary.cluster_port)
        assert routed("DBSIZE") == number(0)
    assert primary.cluster_port in listed_ports(entry)
