"""The keys and values of a queue. Keys lie under the queue's name and a slash.

    wait/n<time><id>     an `Entry` that may start now; the time only orders it
    wait/t<time><id>     an `Entry` that may start at that cluster time
    worker/<worker id>   a `WorkerRecord`: a lease, and all jobs that the worker holds
    failed/<id>          an `Entry` that has had all its tries
    data/<id>            data that is too large to travel with its entry
    once/<name>          a name that is used, and the key of its timer
    forget/<time><id>    a timer, and the name that is free again at that time

Times are microseconds in 14 hexadecimal digits, and ids have 16.
"""

import os
import re
from hashlib import blake2b
from typing import Annotated

import msgspec

Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 32)]

WAITING = b"wait/"
READY = b"wait/n"
DELAYED = b"wait/t"
WORKERS = b"worker/"
FAILED = b"failed/"
DATA = b"data/"
ONCE = b"once/"
FORGET = b"forget/"
TIMED_KEY = re.compile(rb"(?:wait/[nt]|forget/)([0-9a-f]{14})[0-9a-f]{16}")
ID_AT_END = re.compile(rb"[0-9a-f]{16}\Z")

NAME_BYTES_MAX = 100
"""The size of a queue's name."""
ONCE_BYTES_MAX = 512
"""The size of a name that is passed as `once`."""
DATA_BYTES_MAX = 255 << 10
"""The size of a job's data."""
INLINE_BYTES_MAX = 1500
"""Larger data has a key of its own, so that a worker does not rewrite it with each commit."""
ERROR_BYTES_MAX = 500
"""How much of a failed job's error is kept."""
DELAY_S_MAX = 3653 * 86400
"""The longest delay of a job, which is ten years."""
HELD_JOBS_MAX = 900
"""The jobs of one worker. A single transaction must be able to free them all."""
LEASE_S_MAX = 86400
"""The longest lease of a worker."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stored job. `data` is None if it has its own key. `losses` counts the workers that were lost with the job."""

    data: Annotated[bytes, msgspec.Meta(max_length=INLINE_BYTES_MAX)] | None
    tries: Count = 0
    losses: Count = 0
    error: Annotated[str, msgspec.Meta(max_length=ERROR_BYTES_MAX)] = ""


class WorkerRecord(msgspec.Struct, frozen=True, array_like=True):
    """The jobs of one worker, by the keys under which they have waited. Each commit of the worker rewrites it."""

    lease_s: Annotated[float, msgspec.Meta(gt=0, le=LEASE_S_MAX)]
    jobs: Annotated[dict[bytes, Entry], msgspec.Meta(max_length=HELD_JOBS_MAX)]


def decode[T](value: bytes, kind: type[T]) -> T | None:
    """Return a stored value, or None if it is malformed."""
    try:
        return msgspec.msgpack.decode(value, type=kind)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def new_id() -> bytes:
    return os.urandom(8).hex().encode()


def timed_key(prefix: bytes, time_us: int, job_id: bytes) -> bytes:
    return b"%b%014x%b" % (prefix, time_us, job_id)


def time_in(key: bytes) -> int | None:
    """Return the time in a key of `timed_key`, or None if the key is malformed."""
    return int(found[1], 16) if (found := TIMED_KEY.fullmatch(key)) else None


def id_in(key: bytes) -> bytes:
    """Return the id of a key's job. For a malformed key, it is a hash."""
    return key[-16:] if ID_AT_END.search(key[-16:]) else blake2b(key, digest_size=8).hexdigest().encode()


def shortened(error: str) -> str:
    return error.encode(errors="replace")[:ERROR_BYTES_MAX].decode(errors="ignore")
