"""The server side of a client's TLS connection, with the interface of a non-blocking socket.

`ssl.SSLSocket` does not suit a poll loop: it can hold decrypted data that epoll does not report, and a read may have
to wait until the socket is writable. Here OpenSSL works on memory buffers, which every read drains.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress

import trio
from trio.lowlevel import wait_readable, wait_writable

from ..limits import HANDSHAKE_S, TLS_HANDSHAKE_BYTES_MAX, TLS_SEND_BYTES_MAX
from ..net.certificate_files import describe_tls_error
from ..net.listener import TLS_HANDSHAKE
from ..net.server_certificate import ServerCertificate
from ..net.tls_stream import RECORD_BYTES_MAX
from ..system.epoll import READ, WRITE


class TlsSocket:
    """Encrypts an accepted, non-blocking socket. `frontend` and `address` identify the client in the log.

    Like a socket, it raises `BlockingIOError` if it has to wait, and another `OSError` if it must be closed.
    """

    def __init__(
        self,
        sock: socket.socket,
        certificate: ServerCertificate,
        frontend: str,
        address: str,
        now_s: Callable[[], float] = trio.current_time,
    ) -> None:
        self.socket = sock
        self._log = certificate.log
        self._frontend = frontend
        self._address = address
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = certificate.current.context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.handshake_bytes = 0
        """The number of bytes that the client has sent during the handshake."""
        self._now_s, self._deadline_s = now_s, now_s() + HANDSHAKE_S
        self._is_established = False
        self._has_input_ended = False
        self._unsent = bytearray()
        """Encrypted records that the kernel has not accepted yet."""
        self._unreported_bytes = 0
        """The size of the plaintext that `send` has encrypted, but not yet reported as sent."""

    async def handshake(self, turn: trio.Lock) -> bool:
        """Run the handshake, and return whether it succeeded in time. Call `recv` next, without waiting.

        The handshakes of a port share `turn`, so that all other tasks run between two signatures.
        """
        event = READ
        try:
            while event:
                with trio.move_on_at(self._deadline_s):
                    await trio.lowlevel.checkpoint_if_cancelled()  # the socket may have been closed
                    await (wait_readable if event == READ else wait_writable)(self.socket)
                async with turn:
                    self.check_deadline()
                    event = self.continue_handshake()
        except OSError:
            return False
        return True

    def continue_handshake(self) -> int:
        """Advance the handshake. Return the poll event to wait for, or 0 once it is complete."""
        try:
            self.flush()
            while not self._is_established:
                self._receive_handshake()
                self.flush()
        except BlockingIOError:
            return WRITE if self._unsent else READ
        return 0

    def _receive_handshake(self) -> None:
        if not (received := self.socket.recv(RECORD_BYTES_MAX)):
            raise ConnectionResetError  # not logged, because load balancers check ports in this way
        if not self.handshake_bytes and not received.startswith(TLS_HANDSHAKE):
            raise self._refuse("the client does not use TLS; connect with rediss:// or https://")
        if self.handshake_bytes >= TLS_HANDSHAKE_BYTES_MAX:
            raise self._refuse(f"the client's handshake is larger than {TLS_HANDSHAKE_BYTES_MAX} bytes")
        self.handshake_bytes += len(received)
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            if self._outgoing.pending:  # the response to a ClientHello, of which TLS allows at most two
                self._deadline_s = self._now_s() + HANDSHAKE_S
            return
        except ssl.SSLError as error:
            raise self._refuse(describe_tls_error(error)) from error
        self._is_established = True

    def check_deadline(self) -> None:
        """Raise `OSError` if the client has kept its handshake waiting for `HANDSHAKE_S`.

        The daemon's own delays do not count. Otherwise, when many clients reconnect at once, it would drop the
        handshakes that it has already computed, and their retries would keep it overloaded.
        """
        if self._now_s() < self._deadline_s:
            return
        with suppress(BlockingIOError):
            if not self._unsent and self.socket.recv(1, socket.MSG_PEEK):
                return
        raise self._refuse(f"the client did not finish its handshake within {HANDSHAKE_S:g} s")

    def _refuse(self, why: str) -> OSError:
        self._log.repeated("tls.handshake_failed", frontend=self._frontend, address=self._address, why=why)
        return ConnectionAbortedError(why)

    def recv(self, size: int) -> bytes:
        """Read up to `size` bytes, and return the plaintext of all complete records, or b"" at the end of input.

        The result can exceed `size` by one record. Many clients disconnect without `close_notify`. That counts as a
        normal end, which is safe because RESP and HTTP requests state their own length.
        """
        if self._has_input_ended:
            return b""
        if not self._incoming.pending:
            if not (received := self.socket.recv(size)):
                return b""
            self._incoming.write(received)
        plaintext = self._decrypt()
        if self._outgoing.pending:  # the response to a key update, or the refusal of a renegotiation
            with suppress(BlockingIOError):
                self.flush()
            if len(self._unsent) > 2 * TLS_SEND_BYTES_MAX:
                raise ConnectionAbortedError("the client does not read the responses to its TLS messages")
        if plaintext or self._has_input_ended:
            return plaintext
        raise BlockingIOError

    def _decrypt(self) -> bytes:
        records = []
        try:
            while self._incoming.pending:
                if not (record := self._tls.read(RECORD_BYTES_MAX)):
                    self._on_close_notify()
                    break
                records.append(record)
        except ssl.SSLWantReadError:
            pass  # OpenSSL keeps the incomplete record
        return b"".join(records)

    def _on_close_notify(self) -> None:
        """End the input, but not the output (RFC 8446, section 6.1).

        The shutdown makes the socket readable, so the caller finds the end even if the client keeps TCP open.
        """
        self._has_input_ended = True
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RD)

    def send(self, data: bytearray | memoryview) -> int:
        """Return how many bytes of `data` have reached the kernel, which may be 0.

        The next call must begin with the remaining bytes, because some of them are already encrypted. They stay in
        the caller's buffer, so its limits and its back-pressure work as they do without TLS.
        """
        sent = 0
        try:
            while sent < len(data):
                if not self._unreported_bytes:
                    self._unreported_bytes = self._tls.write(data[sent : sent + TLS_SEND_BYTES_MAX])
                self.flush()
                sent, self._unreported_bytes = sent + self._unreported_bytes, 0
        except BlockingIOError:
            pass
        return sent

    def flush(self) -> None:
        """Pass all encrypted records to the kernel."""
        self._unsent += self._outgoing.read()
        while self._unsent:
            del self._unsent[: self.socket.send(self._unsent)]

    def end_output(self) -> None:
        """Queue `close_notify` for the next `flush`, without waiting for that of the client."""
        with suppress(ssl.SSLError):
            self._tls.unwrap()

    def close(self) -> None:
        """Close the socket. Unless that cuts the output short, try to send `close_notify` or an error alert first."""
        with self.socket, suppress(OSError):
            if not self._unreported_bytes:
                self.end_output()
                self.flush()
