"""Tests of bulk connections between complete daemons on the simulated network."""

import pytest
import trio

from peernode.limits import BULK_BODY_BYTES_MAX, BULK_IDLE_S, BULK_LARGE_RESPONSES_MAX, BULK_REQUESTS_MAX
from peernode.net.bulk_connection import BulkError

from .network import HOST
from .simulation import simulate


async def reverse(_, body):
    if not body:
        raise BulkError("nothing to reverse")
    return body[::-1]


async def request(sender, receiver, kind, body=b""):
    HOST.set(sender.ip)
    return await sender.runtime.links.bulk.request(receiver.runtime.keys.node_id, kind, body)


async def large_bodies(simulation, a, b):
    async def exchange(*hosts):
        body = simulation.random.randbytes(BULK_BODY_BYTES_MAX)
        assert await request(*hosts, "reverse", body) == body[::-1]

    assert await request(a, b, "reverse", b"ab") == b"ba"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(exchange, a, b)
        nursery.start_soon(exchange, b, a)


async def errors(_, a, b):
    with pytest.raises(BulkError, match="nothing to reverse"):
        await request(a, b, "reverse")
    with pytest.raises(BulkError, match="does not serve"):
        await request(a, b, "other")


async def many_cancelled_requests(_, a, b):
    running, counts = [], []

    async def read_slowly(_, body):
        running.append(body)
        counts.append(len(running))
        await trio.sleep(0.2)
        running.remove(body)
        return body

    b.runtime.links.bulk.serve("read", read_slowly, is_large=True)
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            for _ in range(3 * BULK_REQUESTS_MAX):
                nursery.start_soon(request, a, b, "read", b"cancelled")
    assert await request(a, b, "read", b"last") == b"last"
    assert max(counts) == BULK_LARGE_RESPONSES_MAX


async def no_response(_, a, b):
    b.runtime.links.bulk.serve("wait", lambda *_: trio.Event().wait())
    with trio.fail_after(BULK_IDLE_S + 1), pytest.raises(BulkError):
        await request(a, b, "wait")


async def partition(simulation, a, b):
    await request(a, b, "reverse", b"ab")
    simulation.network.cut(a.ip, b.ip)
    with pytest.raises(BulkError, match="no link"):
        await request(a, b, "reverse", b"ab")
    simulation.network.heal()
    await trio.sleep(20)


@pytest.mark.parametrize("requester", ["founder", "joiner"])
@pytest.mark.parametrize("scenario", [large_bodies, errors, many_cancelled_requests, no_response, partition])
def test_requests_work_during_and_after(scenario, requester, tmp_path):
    """Either end of a link can open a bulk connection, and gets its own responses after each kind of failure."""

    async def run(simulation):
        a, b = simulation.host("a"), simulation.host("b")
        await a.start()
        await b.start(await a.ticket(uses=1))
        for host in (a, b):
            host.runtime.links.bulk.serve("reverse", reverse)
        hosts = (a, b) if requester == "founder" else (b, a)
        await scenario(simulation, *hosts)
        assert await request(*hosts, "reverse", b"xy") == b"yx"

    simulate(1, tmp_path, run)
