"""The revocations that a remote client or a leaf has learned. A revoked member still has valid certificates."""

import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec

from peernode.protocol.config import Config
from peernode.protocol.errors import DECODE_ERRORS, CloseReason, ProtocolViolation
from peernode.protocol.membership.admission.revocation import Revocations, Revoked, digest_of
from peernode.protocol.types import Keys, NodeId

from ...net.tls import credential_of
from ...net.tls_stream import TlsStream
from .private_files import write_atomically


class StoredRevocations:
    """The revocations of one cluster. Each has its own file in `directory`, so concurrent processes lose none."""

    def __init__(self, directory: Path, keys: Keys) -> None:
        self._directory = directory
        self._known = Revocations(Config(name="", address=""), keys, {})
        self._saved: set[bytes] = set()
        self._members: WeakKeyDictionary[TlsStream, NodeId] = WeakKeyDictionary()
        for file in directory.glob("[!.]*"):
            with suppress(OSError, ProtocolViolation, *DECODE_ERRORS):  # the next member sends it again
                self._known.add(revoked := msgspec.msgpack.decode(file.read_bytes(), type=Revoked))
                self._saved.add(revoked.signature)

    @property
    def digest(self) -> bytes:
        """The digest of the saved revocations. A member whose digest differs responds with all its revocations."""
        return digest_of(revoked for revoked in self._known.all if revoked.signature in self._saved)

    def add(self, revocations: Iterable[Revoked]) -> None:
        """Save revocations, and break the connections to the members that they exclude.

        Raises `ProtocolViolation` if the cluster key has not signed one.
        """
        if sum(map(self._known.add, revocations)):
            for stream, member in list(self._members.items()):
                if self._known.rejection_reason(member, credential_of(stream)):
                    with suppress(OSError):  # it has been closed already
                        stream.socket.shutdown(socket.SHUT_RDWR)
        for revoked in (revoked for revoked in self._known.all if revoked.signature not in self._saved):
            with suppress(OSError):  # on a full disk, it holds until the process exits
                self._directory.mkdir(mode=0o700, exist_ok=True)
                write_atomically(
                    self._directory / revoked.signature[:16].hex(), msgspec.msgpack.encode(revoked)
                )
                self._saved.add(revoked.signature)

    def admit(self, stream: TlsStream, member: NodeId) -> None:
        """Raise `ProtocolViolation` if the member of a new connection is revoked, and otherwise remember it."""
        if reason := self._known.rejection_reason(member, credential_of(stream)):
            raise ProtocolViolation(CloseReason.REVOKED, f"this member was {reason}")
        self._members[stream] = member
