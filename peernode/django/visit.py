"""What the middleware, the cache and the sessions know about the request that is being served."""

import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TypeVar

from ..client.errors import PeernodeError
from ..client.transport.reconnect import RECONNECT_INTERVAL_S
from ..system.boot_clock import monotonic_s

T = TypeVar("T")

OUTAGE_WAIT_S = 3.0
"""For how long a call is repeated. A restart of the daemon takes less."""


@dataclass
class Visit:
    """`awaited_token` covers the visitor's earlier writes, and is None once this node has them."""

    awaited_token: str | None = None
    has_written: bool = False


VISIT: ContextVar[Visit | None] = ContextVar("peernode_visit", default=None)


def patiently(call: Callable[[], T]) -> T:
    """Make a call that may safely be repeated, and repeat it during a short outage."""
    deadline_s = monotonic_s() + OUTAGE_WAIT_S
    while True:
        try:
            return call()
        except PeernodeError as error:
            if not error.retryable or monotonic_s() >= deadline_s:
                raise
        time.sleep(RECONNECT_INTERVAL_S)
