"""Admission control for client connections.

An application that leaks connections must not use up the file descriptors that the database and the peer links
need. This module rejects excess clients, and identifies the process or host with the most connections.
"""

from __future__ import annotations

import resource
import socket
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf

from ..limits import CLIENT_REFUSED_ALERT_S, CLIENTS_MAX, RESERVED_FDS
from ..system.daemon_registry import peer_credentials

RECOUNT_INTERVAL_S = 0.5
"""How long the connection counts per client are cached.

Each rejection names the client with the most connections, and counting them takes milliseconds.
"""
RAISE_FILE_LIMIT_HINT = "raise the daemon's limit of open files (LimitNOFILE=, ulimit -n)"


class ConnectionLimit:
    """Decides for all frontends whether another client may connect. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.socket_providers: list[Callable[[], Iterable[socket.socket]]] = []
        """One callback per frontend, which returns the frontend's open sockets."""
        self._last_reason, self._rejected_s = "", -inf
        self._counts, self._counted_s = Counter[str](), -inf

    def rejection_reason(self, accepted: socket.socket, open_count: int = 0) -> str:
        """Return the reason to reject a new client connection, or an empty string to admit it.

        `open_count` is the number of connections that the frontend already has. A new socket gets the lowest free
        file descriptor (see open(2)), so rejecting high descriptors reserves them for the daemon's own use.
        """
        if open_count >= CLIENTS_MAX:
            self._last_reason = f"the limit of {CLIENTS_MAX} connected clients has been reached"
        elif accepted.fileno() >= files_for_clients():
            self._last_reason = (
                f"client connections have used up the daemon's limit of {files_max()} open files"
            )
        else:
            return ""
        self._rejected_s = self._now_s()
        return self._last_reason

    @property
    def recent_rejection(self) -> str:
        """The reason why a client connection was recently rejected, or an empty string if none was."""
        return self._last_reason if self._now_s() < self._rejected_s + CLIENT_REFUSED_ALERT_S else ""

    def busiest_client(self) -> tuple[str, int, int]:
        """Return (the process or host with the most connections, its connection count, the total count)."""
        if self._now_s() >= self._counted_s + RECOUNT_INTERVAL_S:
            self._counted_s = self._now_s()
            self._counts = Counter(
                filter(
                    None, (_describe_client(it) for frontend in self.socket_providers for it in frontend())
                )
            )
        return *(self._counts.most_common(1) or [("nobody", 0)])[0], self._counts.total()


def files_max() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def files_for_clients() -> int:
    return files_max() - files_reserved()


def files_reserved() -> int:
    """Return the number of file descriptors that are reserved for the daemon's own use."""
    return min(RESERVED_FDS, files_max() // 4)


def client_name(user: str | None, sock: socket.socket) -> str:
    """Describe who is responsible for a connection: its user, or else its host or process."""
    return _describe_client(sock) if user is None else f"the user {user}"


def _describe_client(sock: socket.socket) -> str:
    """Describe the host or process at the other end of a socket; empty if it is listening or closed."""
    with suppress(OSError):
        address = sock.getpeername()
        if sock.family != socket.AF_UNIX:
            return f"the host {address[0]}"
        return f"process {process[0]}" if (process := peer_credentials(sock)) else "the local socket"
    return ""
