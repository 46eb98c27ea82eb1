"""A hub that resumes after a long pause is not taken for a lost host."""

import socket
from types import SimpleNamespace

import trio
from trio.testing import wait_all_tasks_blocked

from peernode.net.address import connect
from peernode.protocol.core.effects import Dial
from peernode.runtime.outbound import OutboundConnector


def test_a_knock_that_a_full_backlog_has_dropped_leads_to_a_handshake():
    """The hub resumes, and ends the stalled connection, before TCP has repeated the SYN of the knock."""

    async def knock(listener):
        address, is_knocking = f"127.0.0.1:{listener.getsockname()[1]}", trio.Event()
        owner = SimpleNamespace(inject_faults=lambda *_, **__: is_knocking.set())
        connector = OutboundConnector(owner, *[None] * 5)
        held = await connect(address, 30.0, lambda _: None)
        accepted = listener.accept()[0]

        async def resume():
            await is_knocking.wait()
            accepted.close()

        with accepted, socket.create_connection(listener.getsockname()):  # it fills the backlog
            async with trio.open_nursery() as nursery:
                nursery.start_soon(connector.stalled_dials.hold, address, held, 10)
                nursery.start_soon(resume)
                await wait_all_tasks_blocked()
                return await connector._knock(Dial(address, None, 0.2, knock_s=1.0))

    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        assert trio.run(knock, listener) is None
