"""What the middleware, the cache and the sessions know about the request that is being served."""

from contextvars import ContextVar
from dataclasses import dataclass

TOKEN_WAIT_S = 0.25
UNKNOWN_TOKEN = "unknown"
"""Stands for the token of a session whose daemon failed before it gave one. Any member may hold that session."""


@dataclass
class Visit:
    """`session_token` covers the write of the visitor's session. `is_behind` is true if recent writes are missing."""

    session_token: str | None = None
    is_behind: bool = False
    has_written: bool = False


VISIT: ContextVar[Visit | None] = ContextVar("peernode_visit", default=None)
