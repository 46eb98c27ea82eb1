"""Carries Ethernet frames between two interfaces with delay and loss, like netem, which not every kernel has."""

import random
import select
import socket
import sys
import time
from collections import deque

DELAY_S, LOSS = 0.075, 0.01
"""The delay and the share of lost frames in each direction."""

ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR, SO_RCVBUFFORCE = 3, 263, 15, 33
BUFFER_BYTES, FRAME_BYTES_MAX = 32 << 20, 1 << 16


def open_interface(name: str) -> socket.socket:
    """Open a packet socket. Its frames have a header that says whether the kernel has yet to add their checksums."""
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    end.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    end.bind((name, ETH_P_ALL))
    return end


def carry(one: socket.socket, other: socket.socket) -> None:
    opposite = {one: other, other: one}
    in_flight: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout_s = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for end in select.select([one, other], [], [], timeout_s)[0]:
            frame = end.recv(FRAME_BYTES_MAX)
            if random.random() >= LOSS:
                in_flight.append((time.monotonic() + DELAY_S, opposite[end], frame))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, end, frame = in_flight.popleft()
            end.send(frame)


if __name__ == "__main__":
    carry(*map(open_interface, sys.argv[1:]))
