"""Asks the kernel for the Unix user at the other end of a TCP connection within this machine.

The request of sock_diag(7) names both ends of one connection, so the kernel answers with a single lookup in its hash
table, however many sockets the machine has. The structures are those of linux/netlink.h and linux/inet_diag.h.
"""

import errno
import os
import socket
import struct

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY = 4, 20
NLM_F_REQUEST, NLMSG_ERROR = 1, 2
ALL_STATES = NO_COOKIE = 0xFFFFFFFF
LOOPBACK_INTERFACE = 1
"""The index of `lo` in every network namespace. A client that is bound to that device is found only with it."""
CONNECTED_STATES = (1, 4, 5)
"""ESTABLISHED, FIN_WAIT1 and FIN_WAIT2: the states of a client that may still read a response."""

ENDS = struct.Struct("!HH16s16s")
"""The start of `inet_diag_sockid`: the source and destination port, and the source and destination address."""
REQUEST = struct.Struct(f"=IHH8x BBxxI {ENDS.size}sIII")
"""`nlmsghdr` and `inet_diag_req_v2`."""
RESPONSE_START = struct.Struct("=4xH10x i")
"""The type in `nlmsghdr`, and the negative error number that follows it in an NLMSG_ERROR."""
RESPONSE = struct.Struct("=16x xBxx 48x 12x II")
"""The state, user and inode in `inet_diag_msg`."""


def loopback_peer_uid(family: int, own: tuple[str, int], peer: tuple[str, int]) -> int:
    """Return the user who has created the socket at `peer` that is connected to `own`.

    Raises `OSError` if no process of this network namespace has that socket open, or the system cannot be asked.
    """
    if not hasattr(socket, "AF_NETLINK"):
        raise OSError(errno.ENOSYS, "this operating system has no sock_diag")
    ends = ENDS.pack(peer[1], own[1], socket.inet_pton(family, peer[0]), socket.inet_pton(family, own[0]))
    header = (REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST)
    query = (family, socket.IPPROTO_TCP, ALL_STATES, ends, LOOPBACK_INTERFACE, NO_COOKIE, NO_COOKIE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.connect((0, 0))  # other processes cannot send to a socket that is connected to the kernel
        kernel.send(REQUEST.pack(*header, *query))
        response = kernel.recv(RESPONSE.size, socket.MSG_DONTWAIT)  # the kernel answers during `send`
    kind, error = RESPONSE_START.unpack_from(response)
    if kind == NLMSG_ERROR and -error != errno.ENOENT:
        raise OSError(-error, os.strerror(-error))
    state, uid, inode = (0, 0, 0) if kind == NLMSG_ERROR else RESPONSE.unpack(response)
    # A closed socket has no inode, and is reported as root's. If it is gone, a listener on its port is reported.
    if state not in CONNECTED_STATES or inode == 0:
        raise OSError(errno.ENOTCONN, "the kernel shows no open socket at the client's address")
    return int(uid)
