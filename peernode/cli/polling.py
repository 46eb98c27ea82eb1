"""A polling loop for commands that query the daemon repeatedly and must survive its restart."""

import time
from collections.abc import Callable, Iterator

from ..client import Client
from ..client.errors import NoDaemon, PeernodeError, TimedOut
from ..system.service_manager import Stage, report_stage
from .global_options import Context

POLL_TIMEOUT_S = 1.5
"""How long each poll after the first waits for an unresponsive member."""


def poll[T](context: Context, query: Callable[[Client], T], interval_s: Callable[[T], float]) -> Iterator[T]:
    """Run `query` repeatedly and yield each response, reconnecting if the daemon restarts.

    `interval_s(response)` returns the delay before the next query. Raises PeernodeError if the first query fails or
    an error is permanent, and TimedOut when --timeout expires.
    """
    deadline_s = time.monotonic() + context.timeout_s if context.has_timeout else float("inf")
    has_succeeded = is_disconnected = False
    while time.monotonic() < deadline_s:
        try:
            with context.connect() as node:
                while time.monotonic() < deadline_s:
                    response = query(node)
                    if not has_succeeded:
                        report_stage(Stage.RUNNING)
                    node.timeout_s = POLL_TIMEOUT_S
                    has_succeeded = True
                    is_disconnected = False
                    yield response
                    time.sleep(max(0.0, min(interval_s(response), deadline_s - time.monotonic())))
        except PeernodeError as error:
            if not has_succeeded or not (isinstance(error, NoDaemon | TimedOut) or error.retryable):
                raise
            if not is_disconnected:
                context.output.notice(f"{error.message}; waiting for the daemon")
            is_disconnected = True
            time.sleep(POLL_TIMEOUT_S / 5)
    raise TimedOut(f"timed out after {context.timeout_s:g} s")
