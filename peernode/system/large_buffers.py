"""Tunes a socket and the memory allocator for a stream of messages of about 1 MiB."""

import socket
from contextlib import suppress
from functools import cache

SEND_BUFFER_BYTES = 1 << 20
REUSED_BLOCK_BYTES = 4 << 20


def prepare_for_chunks(sock: socket.socket) -> None:
    """Let the kernel take a whole chunk in one call, as far as its limits allow, and the allocator reuse buffers."""
    _raise_allocator_thresholds()
    with suppress(OSError):  # some systems refuse a size above their limit, instead of reducing it
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)


@cache
def _raise_allocator_thresholds() -> None:
    """Allocate and free one large block.

    glibc keeps free memory of up to twice the largest block freed so far: see M_MMAP_THRESHOLD in mallopt(3).
    Otherwise it returns the buffers of each chunk to the kernel, and the page faults cost more than the copying.
    """
    bytes(REUSED_BLOCK_BYTES)
