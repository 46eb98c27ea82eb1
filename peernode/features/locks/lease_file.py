"""The file `leases`, which tells the daemon's next run in the same boot since when each held lock is known.

Without the file, leases are counted from the daemon's start, which is always safe. It is therefore never synced, and
is ignored in case of any doubt:

- After a reboot, its readings of the monotonic clock mean nothing.
- A data directory that was restored from a copy may lack later renewals, on which a holder still relies.

Clones of a running virtual machine share a boot id, but not a monotonic clock. The time since the file was written
therefore counts only as far as the wall clock confirms it.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import msgspec

from peernode.protocol.recovery.write_gate import RunIdentity
from peernode.protocol.types import Instant

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
CHECKSUM_BYTES = 4


class LockObservation(NamedTuple):
    """The version timestamp of a held lock's key, and the monotonic time when this node first saw it."""

    timestamp: int
    since_s: float


class SavedLeases(msgspec.Struct, frozen=True, array_like=True):
    """The content of the file, after its checksum."""

    boot_id: bytes
    run: int
    saved_at: Instant
    observations: dict[bytes, LockObservation]


class LeaseFile:
    """The file `leases` of one data directory. `identity` describes the current run of the daemon."""

    def __init__(self, directory: Path, identity: RunIdentity) -> None:
        self._path = directory / "leases"
        self._identity = identity
        self._boot_id = b""
        with suppress(OSError):  # only Linux has one
            self._boot_id = BOOT_ID.read_bytes()

    def load(self, now: Instant) -> dict[bytes, LockObservation]:
        """Return the observations of the previous run, or none if they cannot be trusted."""
        saved = self._read()
        if saved is None or not self._boot_id or saved.boot_id != self._boot_id:
            return {}
        if self._identity.is_copy or saved.run != self._identity.predecessor:
            return {}
        elapsed_s = now.mono_s - saved.saved_at.mono_s
        confirmed_s = max(0.0, min(elapsed_s, (now.wall_ms - saved.saved_at.wall_ms) / 1000))
        return {
            digest: LockObservation(timestamp, since_s + elapsed_s - confirmed_s)
            for digest, (timestamp, since_s) in saved.observations.items()
        }

    def encode(self, observations: dict[bytes, LockObservation], now: Instant) -> bytes:
        body = msgspec.msgpack.encode(SavedLeases(self._boot_id, self._identity.run, now, observations))
        return checksum_of(body) + body

    def save(self, content: bytes) -> None:
        """Write `content` to the file, and ignore a failure.

        The file is overwritten in place, because file systems flush a renamed or emptied file to the disk at once.
        """
        with suppress(OSError):  # a full disk
            handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            with os.fdopen(handle, "wb") as file:
                file.write(content)
                file.truncate()

    def _read(self) -> SavedLeases | None:
        with suppress(OSError, msgspec.DecodeError):
            content = self._path.read_bytes()
            checksum, body = content[:CHECKSUM_BYTES], content[CHECKSUM_BYTES:]
            if checksum == checksum_of(body):
                return msgspec.msgpack.decode(body, type=SavedLeases)
        return None


def checksum_of(body: bytes) -> bytes:
    return crc32(body).to_bytes(CHECKSUM_BYTES, "big")
