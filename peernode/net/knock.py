"""The knock: asks in one round trip, without TLS, whether a handshake at an address is worthwhile.

A site must keep dialing its hub's address, where a proxy or another node may answer for days. A failed handshake
costs several kB, and a knock 450 bytes. The dialer sends `K` and the start of its cluster's id. A member of that
cluster answers `K`. A node that holds a ticket for it answers `J`, and then joins on this connection, because it
cannot dial the site. An answer proves nothing: it only selects a handshake, which authenticates both ends.

A site also knocks while an earlier connection to its hub is stalled, because a proxy may keep that one open for ever.
"""

from contextlib import suppress

import trio

KNOCK_PREFIX = b"K"
CLUSTER_PREFIX_BYTES = 4
"""How much of the cluster id a knock carries. A collision costs only handshakes."""


async def knock(sock: trio.socket.SocketType, cluster_id: bytes, timeout_s: float) -> bytes | None:
    """Knock on a new connection. Return the first byte of the answer, b"" if it is closed, or None after silence."""
    with trio.move_on_after(timeout_s):
        with suppress(OSError):
            await sock.send(KNOCK_PREFIX + cluster_id[:CLUSTER_PREFIX_BYTES])
            return await sock.recv(1)
        return b""
    return None


async def is_knock_for(sock: trio.socket.SocketType, cluster_id: bytes) -> bool:
    """Read the rest of a knock, and return whether it names this cluster. Raises `OSError`."""
    named = b""
    while len(named) < CLUSTER_PREFIX_BYTES:
        if not (chunk := await sock.recv(CLUSTER_PREFIX_BYTES - len(named))):
            raise ConnectionResetError("the peer closed the connection")
        named += chunk
    return cluster_id.startswith(named)
