"""A member serves a crowd of reconnecting leaves at a steady rate, however long the passes of its event loop are."""

from itertools import pairwise
from types import SimpleNamespace

import trio
import trio.testing

from peernode.features.leaves.acceptor import BUSY_ALERT, LeafAcceptor
from peernode.features.leaves.limits import LEAF_HANDSHAKE_WAIT_S, LEAF_TURNS_MAX, LEAF_WORK_S
from peernode.features.leaves.switchboard import Switchboard
from peernode.protocol.config import Config
from peernode.protocol.errors import ProtocolViolation

CROWD = 320


def passes_of_work(cost_s: float) -> list[tuple[int, float]]:
    """Give a crowd of links a turn each. Return the pass of the loop and the time at which each has begun."""
    clock, begun = trio.testing.MockClock(), list[tuple[int, float]]()

    async def main() -> None:
        node, passes = SimpleNamespace(config=Config("", "")), 0

        def work() -> None:
            begun.append((passes, trio.current_time()))
            clock.jump(cost_s)

        async with trio.open_nursery() as nursery:
            board = Switchboard(SimpleNamespace(runtime=SimpleNamespace(nursery=nursery), node=node))
            for _ in range(CROWD):
                nursery.start_soon(board.in_turn, SimpleNamespace(end=None), work)
            while len(begun) < CROWD:
                passes += 1
                clock.jump(LEAF_WORK_S / 10)
                await trio.lowlevel.checkpoint()

    trio.run(main, clock=clock)
    return begun


def test_one_pass_serves_many_links() -> None:
    """Each pass may also serve a slow request of a client, so one link in a pass would take minutes."""
    assert passes_of_work(0)[-1][0] < 3 * CROWD / LEAF_TURNS_MAX


def test_costly_work_is_paused() -> None:
    """The links that have a turn at the same time share one pause."""
    starts_s = [at_s for _, at_s in passes_of_work(2 * LEAF_WORK_S)]
    assert min(later - earlier for earlier, later in pairwise(starts_s)) > 2.4 * LEAF_WORK_S


def test_a_turn_comes_early_or_never() -> None:
    """A leaf whose turn came just before its deadline would waste the handshake, and so would all behind it."""
    acceptor, waits_s, alerts = LeafAcceptor.__new__(LeafAcceptor), list[float](), list[bytes]()

    async def send(data: bytes) -> None:
        alerts.append(data)
        raise ConnectionResetError

    async def connect() -> None:
        try:
            await acceptor._await_turn(SimpleNamespace(send=send))
        except ProtocolViolation:
            return
        waits_s.append(trio.current_time())

    async def main() -> None:
        acceptor._handshake_turn = trio.Lock()
        async with trio.open_nursery() as nursery:
            for _ in range(2000):
                nursery.start_soon(connect)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert max(waits_s) < LEAF_HANDSHAKE_WAIT_S + 1 and len(waits_s) > 1000
    assert alerts == [BUSY_ALERT] * (2000 - len(waits_s))
