"""Keeps the tasks of HTTP connections from delaying peers and timers.

Trio runs every runnable task before it polls sockets and timers again, so hundreds of connections that are ready
together would add up to one long pause. They share a time slice instead, which is renewed once per pass of the loop.
"""

import trio

from ...limits import HTTP_SLICE_S

_SLICE_END_S: trio.lowlevel.RunVar[float] = trio.lowlevel.RunVar("http_slice_end_s", 0.0)


async def wait_for_slice() -> None:
    """Return once the calling task may start new work, which is immediately unless the current slice is used up."""
    while trio.current_time() > (end_s := _SLICE_END_S.get()):
        await trio.lowlevel.checkpoint()
        if _SLICE_END_S.get() == end_s:
            _SLICE_END_S.set(trio.current_time() + HTTP_SLICE_S)
            return
