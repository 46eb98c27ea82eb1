"""Asks the kernel for the Unix groups of the process at the other end of a socket.

The group database cannot replace this: systemd and container runtimes give a process groups that it does not list.
"""

import ctypes
import socket
import struct

SO_PEERGROUPS = 59
"""The socket option of Linux 4.13 and later. Python does not define it."""


def is_peer_in_group(sock: socket.socket, group: int) -> bool:
    """Return whether the peer had `group` as its effective group or a supplementary one when it connected."""
    _, _, effective = struct.unpack("3I", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return group == effective or group in _supplementary_groups(sock)


def _supplementary_groups(sock: socket.socket) -> list[int]:
    """Return the peer's supplementary groups, or none if the kernel cannot report them.

    This calls the C library, because `socket.getsockopt` returns at most 256 groups.
    """
    getsockopt, size = ctypes.CDLL(None).getsockopt, ctypes.c_uint32(0)
    option = (sock.fileno(), socket.SOL_SOCKET, SO_PEERGROUPS)
    getsockopt(*option, None, ctypes.byref(size))  # reports the size that is needed
    groups = (ctypes.c_uint32 * (size.value // ctypes.sizeof(ctypes.c_uint32)))()
    return list(groups) if getsockopt(*option, groups, ctypes.byref(size)) == 0 else []
