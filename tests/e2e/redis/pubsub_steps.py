"""Plays a sequence of publish/subscribe commands."""

from .resp import RespClient, encode

Step = tuple[int, tuple[str | bytes, ...], int]
"""One scripted step: (connection index, request, number of replies to read)."""


def play(port: int, protocol: int, steps: list[Step]) -> list[bytes]:
    """Run `steps` on two connections, and return all replies in order."""
    replies = []
    with RespClient(port) as first, RespClient(port) as second:
        connections = first, second
        for connection in connections:
            connection("HELLO", protocol)
        for number, request, answers in steps:
            if request:
                connections[number].sock.sendall(encode(request))
            replies += [connections[number].answer() for _ in range(answers)]
    return replies
