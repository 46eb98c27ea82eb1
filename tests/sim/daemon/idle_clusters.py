"""Starts an idle cluster, and calls its nodes and shards."""

from collections.abc import Callable

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.inputs import Put, ShardInput
from peernode.protocol.keyspaces.placement import Placement

from ...root_api import root_api
from .clients import KEYSPACE
from .runs import form_cluster
from .simulation import Host, Simulation

SETTLE_S = 15.0
PLACEMENT = Placement(4, 3)


async def idle_cluster(simulation: Simulation, policy: str, names: str = "abc") -> list[Host]:
    hosts = [simulation.host(name) for name in names]
    await form_cluster(simulation, hosts, policy)
    await ask(hosts[0], lambda ref: Put(ref, KEYSPACE, b"key", b"1"))
    await trio.sleep(SETTLE_S)
    return hosts


async def ask(host: Host, request: Callable[[object], object]) -> object:
    outcome = await host.ask(request)
    assert not isinstance(outcome, RequestError), outcome
    return outcome


async def call(host: Host, method: Callable[..., None], params: object, *more: object) -> dict:
    """Call a method of the client API, and return its response."""
    send, receive = trio.open_memory_channel[object](1)
    method(root_api(host.runtime, (host.ip, 1)), params, send.send_nowait, *more)
    response = await receive.receive()
    assert isinstance(response, dict), response
    return response


def replica_of(host: Host) -> ShardReplica | None:
    replicas = host.runtime.core.components.sharding.replicas
    return next((replicas.ready(it) for it in replicas.replicas if it[1] == PLACEMENT.shard_of(b"key")), None)


async def put_in_shard(host: Host, ttl_ms: int | None = None) -> None:
    await ask(
        host, lambda ref: ShardInput(replica_of(host).shard, Put(ref, "big", b"key", b"1", ttl_ms=ttl_ms))
    )
