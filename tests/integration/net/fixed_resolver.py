"""A resolver with fixed answers."""

import socket

import trio


class FixedResolver(trio.abc.HostnameResolver):
    """A fake DNS resolver that resolves every name to the addresses passed to its constructor."""

    def __init__(self, *addresses: tuple[str, int]) -> None:
        self._addresses = addresses

    async def getaddrinfo(self, *_: object, **__: object) -> list[tuple[object, ...]]:  # type: ignore[override]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", address) for address in self._addresses]

    async def getnameinfo(self, *_: object, **__: object) -> tuple[str, str]:  # type: ignore[override]
        raise NotImplementedError
