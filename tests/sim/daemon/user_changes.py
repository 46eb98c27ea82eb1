"""Starts simulated daemons, and changes their users."""

import trio

from peernode.features.access.replication import answer_confirmation_requests, store_change
from peernode.features.events import methods as event
from peernode.protocol.access.rows import AccessRow
from peernode.protocol.errors import RequestError

from ...root_api import root_api
from .network import HOST
from .simulation import PORT

ADD, REMOVE = AccessRow("app"), AccessRow("app", is_removal=True)


def api_of(host):
    return root_api(host.runtime, (host.ip, PORT))


async def start(simulation, size, *, has_witness=False):
    hosts = [simulation.host(f"n{number}") for number in range(size)]
    hosts[-1].is_witness = has_witness
    for host in hosts:
        await host.start(None if host is hosts[0] else await hosts[0].ticket(uses=1))
        event.register_listeners(api := api_of(host))
        answer_confirmation_requests(api)
    await trio.sleep(1)
    return hosts


async def change(host, *rows, wait_ms=4000):
    """Request changes at the same instant. Return for each whether it wrote a row, or its error code."""
    outcomes = [[] for _ in rows]
    HOST.set(host.ip)
    for row, outcome in zip(rows, outcomes, strict=True):
        store_change(api_of(host), row, 0, outcome.append, wait_ms)
    with trio.fail_after(10):
        while not all(outcomes):  # noqa: ASYNC110 (virtual time)
            await trio.sleep(0.001)
    return [it.code if isinstance(it, RequestError) else it.is_new for (it,) in outcomes]
