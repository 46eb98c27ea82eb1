"""TLS over a socket: OpenSSL encrypts and decrypts in memory, and the socket carries the bytes.

This replaces trio's TLS stream, which supports any transport and so must await every write. A node often sends
small messages to many peers, so `TlsStream` writes straight to the kernel without waking a task. That saves a third
of the CPU time of an idle node.
"""

import os
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress

import trio

from ..limits import RECEIVE_BYTES_MAX
from .read_loop import ReadLoop

RECORD_BYTES_MAX = 16 * 1024
"""The largest TLS record (RFC 8446, section 5.1)."""

UNSENT_BYTES_MAX = 16 * 1024
"""The limit on unsent bytes in the kernel's buffer. It is small, since control messages cannot overtake them."""

TCP_NOTSENT_LOWAT = {"linux": 25, "darwin": 0x201}.get(sys.platform)
"""A socket option from tcp(7). Python defines it only if the system that Python was built on did."""

_HANDSHAKE_TURN = trio.lowlevel.RunVar[trio.Lock | None]("handshake_turn", None)


def limit_send_delay(sock: trio.socket.SocketType) -> None:
    """Make a socket send small writes at once, and queue little in the kernel."""
    with suppress(OSError):  # if already broken, the next read or write reports it
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if TCP_NOTSENT_LOWAT is not None:
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)


class TlsStream:
    """A TLS connection. At most one task may read, and one may write, at a time.

    Methods raise `trio.BrokenResourceError`, with the underlying error as its `__cause__`.
    """

    def __init__(
        self, sock: trio.socket.SocketType, context: ssl.SSLContext, *, server_side: bool = False
    ) -> None:
        self.socket = sock
        limit_send_delay(sock)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self.receive_bytes_max = RECEIVE_BYTES_MAX
        self._unsent = b""  # encrypted already
        self._is_os_socket = is_os_socket(sock)
        self._at_eof = False
        """Whether the input has ended, by a close or a TLS error."""

    @property
    def peer_host(self) -> str:
        """The IP address of the other end, or an empty string if it has disconnected."""
        try:
            return str(self.socket.getpeername()[0])
        except OSError:
            return ""

    async def do_handshake(self) -> None:
        is_done = False
        while not is_done:
            if self.tls.server_side and self._is_os_socket and self._incoming.pending:
                await _wait_for_handshake_turn()
            try:
                self.tls.do_handshake()
                is_done = True
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                if isinstance(error, ssl.SSLCertVerificationError) and not self.tls.server_side:
                    self.send_now(b"")  # the pending alert tells the listener that another cluster dials it
                raise trio.BrokenResourceError from error
            await self.send_all(b"")
            if not is_done:
                await self._receive()

    async def receive_some(self) -> bytes:
        """Wait for at least one byte, and return all available plaintext, or b"" at the end of the stream."""
        while True:
            try:
                return self._decrypt()
            except ssl.SSLWantReadError:
                await self._receive()
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error

    async def receive_exactly(self, size: int, on_input: Callable[[], None]) -> bytes:
        """Return `size` bytes, or fewer at the end of the stream. `on_input` is called after each read of the socket.

        If this call is cancelled, the bytes that it has read are lost.
        """
        records, read = list[bytes](), self.tls.read
        while size:
            try:
                if not (record := read(size if size < RECORD_BYTES_MAX else RECORD_BYTES_MAX)):
                    break
                records.append(record)
                size -= len(record)
                continue
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error
            await self._receive()
            on_input()
        return b"".join(records)

    async def receive_all(
        self, read_loop: ReadLoop, on_chunk: Callable[[bytes], None], on_input: Callable[[], None]
    ) -> None:
        """Pass all received plaintext to `on_chunk`, and b"" at the end of the stream, until `on_chunk` raises.

        `on_input` is called when bytes arrive that do not complete a TLS record. It shows that the peer is alive on a
        slow link, where one record can take seconds.
        """
        while True:
            on_chunk(await self.receive_some())
            if self._can_read_directly:
                await read_loop.listen(self.socket, lambda: self._receive_now(on_chunk, on_input))

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send `data`, after any bytes that earlier writes left unsent.

        If this call is cancelled, the next write sends the remainder.
        """
        self._encrypt(data)
        try:
            while self._unsent:
                await self._send_some()
        except OSError as error:
            raise trio.BrokenResourceError from error

    def send_now(self, data: bytes | memoryview) -> bool:
        """Send as much as the kernel accepts without blocking. Return False if `send_all` must send the rest.

        This is safe to call while another task is in `send_all`.
        """
        self._encrypt(data)
        if self._is_os_socket:
            try:
                self._write()
            except OSError:
                return False  # the buffer is full, or `send_all` will report the error
        return not self._unsent

    async def _send_some(self) -> None:
        if not self._is_os_socket:
            sent = await self.socket.send(self._unsent)
            self._unsent = self._unsent[sent:]
            return
        # `socket.send` yields between writing and returning, and `send_now` would then repeat those bytes.
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._write()
        except BlockingIOError:
            await self.socket.wait_writable()
        else:
            await trio.lowlevel.cancel_shielded_checkpoint()

    def _write(self) -> None:
        self._unsent = self._unsent[os.write(self.socket.fileno(), self._unsent) :]

    def _encrypt(self, data: bytes | memoryview) -> None:
        if data:
            try:
                self.tls.write(data)
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error
        self._unsent += self._outgoing.read()

    def _decrypt(self) -> bytes:
        chunks = [self.tls.read(RECORD_BYTES_MAX)]
        while chunks[-1] and self._incoming.pending:
            try:
                chunks.append(self.tls.read(RECORD_BYTES_MAX))
            except ssl.SSLWantReadError:
                break  # not a whole record yet
            except ssl.SSLError:
                self._at_eof = True
                break
        self._at_eof |= not chunks[-1]
        return b"".join(chunks)

    async def _receive(self) -> None:
        try:
            self._feed(await self.socket.recv(self.receive_bytes_max))
        except OSError as error:
            raise trio.BrokenResourceError from error

    def _receive_now(self, on_chunk: Callable[[bytes], None], on_input: Callable[[], None]) -> bool:
        try:
            self._feed(os.read(self.socket.fileno(), self.receive_bytes_max))
            received = self._decrypt()
        except BlockingIOError:
            return True
        except ssl.SSLWantReadError:
            on_input()
            return True
        except OSError as error:
            raise trio.BrokenResourceError from error
        on_chunk(received)
        return self._can_read_directly

    def _feed(self, chunk: bytes) -> None:
        if chunk:
            self._incoming.write(chunk)
        else:
            self._incoming.write_eof()

    @property
    def _can_read_directly(self) -> bool:
        """Whether the socket may be read without trio.

        False in a simulation, at the end of the input, and when fault injection delays the socket.
        """
        return self._is_os_socket and not self._at_eof and "recv" not in vars(self.socket)


async def _wait_for_handshake_turn() -> None:
    """Let one incoming handshake continue at a time, so that links and timers are served between them."""
    if (turn := _HANDSHAKE_TURN.get()) is None:
        _HANDSHAKE_TURN.set(turn := trio.Lock())
    await turn.acquire()
    turn.release()


def is_os_socket(sock: trio.socket.SocketType) -> bool:
    """Return whether `sock` is a real operating-system socket rather than a simulated one."""
    try:
        return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE))
    except OSError:
        return False
