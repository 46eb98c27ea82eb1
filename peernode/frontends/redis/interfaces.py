"""The interfaces through which sessions and shared services use the layers above them."""

from collections.abc import Callable, Generator
from typing import Protocol

from ..poll_loop import PolledConnection
from .resp.parser import RespParser

IncrementalWork = Generator[None, None, bytes]
"""A long-running command as a generator, which yields after each small step and returns the encoded reply."""


class DeferredReply:
    """A reply that is sent after the command handler has returned.

    Until then, further requests on the same connection wait; other connections are not affected. `send` may be
    called once, at any time, even after the client has disconnected.
    """

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self.send = send


class ClientConnection(Protocol):
    """The operations that commands may perform on a client's connection. Implemented by `Connection`."""

    parser: RespParser
    is_overrun: bool

    @property
    def unsent_bytes(self) -> int: ...
    def count_memory(self, pinned_bytes: int = 0) -> None: ...
    def push(self, message: bytes) -> None: ...
    def push_after_reply(self, message: bytes) -> None: ...
    def defer_reply(self) -> DeferredReply: ...
    def retry_later(self, request: list[bytes]) -> DeferredReply: ...
    def run_slice(self, work: IncrementalWork) -> bytes | DeferredReply: ...
    def close_after_flush(self) -> None: ...
    def close(self) -> None: ...


class PipelinedConnection(Protocol):
    """The operations with which requests are held back or read ahead. Implemented by `RedisConnection`."""

    def read_ahead(self) -> list[bytes] | None: ...
    def unread(self, request: list[bytes]) -> None: ...
    def suspend(self, request: list[bytes]) -> DeferredReply: ...
    def wake(self) -> None: ...


class PolledClient(PolledConnection, Protocol):
    """A source of requests for the poll loop: a client's connection, or a batch of forwarded commands."""

    @property
    def needs_commit(self) -> bool: ...


class CommandMetadata(Protocol):
    """Describes which keys a command reads or writes. Implemented by `Command`."""

    @property
    def name(self) -> str: ...
    @property
    def writes(self) -> bool: ...
    @property
    def events(self) -> tuple[str, ...]: ...
    def keys_in(self, arguments: list[bytes]) -> list[bytes]: ...
