"""Renews the lease of a lock in a background thread while a `with` block runs.

The thread opens its own connections, so a slow application call cannot delay a renewal. It synchronizes with the
application thread through plain locks only. An exception from a signal handler can interrupt `Event.set` or
`Thread.start` halfway, and the lease would then be renewed forever.
"""

import threading
from _thread import start_new_thread
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..system.boot_clock import boot_time_s
from ..system.signal_safe_lock import SignalSafeLock
from .calls import requests
from .errors import Conflict, PeernodeError
from .lock_timing import Lease, expire_lease, extend_lease, lease_wait_steps, next_renewal_s
from .transport.channel import Channel
from .transport.login import Password


@contextmanager
def auto_renew(
    find_path: Callable[[], Path], timeout_s: float, lease: Lease, password: Password = None
) -> Iterator[None]:
    """Renew `lease` during the block and release it on exit. Raises `LockLost` on exit if it was lost.

    `find_path` returns the socket for each request, so that a `Cluster` renews through any node.
    In a forked child, exiting the block raises `PeernodeError` and does not release the lock.
    """
    in_block, renew_lock = threading.Lock(), SignalSafeLock()
    lost: list[Conflict] = []
    try:
        with SignalSafeLock(in_block):
            start_new_thread(renew_loop, (find_path, password, timeout_s, lease, in_block, renew_lock, lost))
            yield
    finally:
        if not lease.is_copy:
            with renew_lock:
                if lease.left_s <= 0:  # the thread may not have run since a pause or a suspend
                    lost.append(expire_lease(lease, None))
                release_if_held(find_path, password, timeout_s, lease)
    lease.check()
    if lost:
        raise lost[0]


def renew_loop(
    find_path: Callable[[], Path],
    password: Password,
    timeout_s: float,
    lease: Lease,
    in_block: threading.Lock,
    renew_lock: SignalSafeLock,
    lost: list[Conflict],
) -> None:
    """Renew `lease` until `in_block` is released. If the lease is lost, append the error to `lost`."""
    if (delay_s := next_renewal_s(lease, None)) is None:
        lost.append(expire_lease(lease, None))
    while delay_s is not None and not any(
        in_block.acquire(timeout=step_s) for step_s in lease_wait_steps(lease, delay_s)
    ):
        with renew_lock:
            if not in_block.locked():
                return
            left_s = lease.left_s
            failure = renew_once(find_path, password, min(timeout_s, left_s), lease) if left_s > 0 else None
            if (delay_s := next_renewal_s(lease, failure)) is None:
                lost.append(expire_lease(lease, failure))


def release_if_held(
    find_path: Callable[[], Path], password: Password, timeout_s: float, lease: Lease
) -> None:
    """Release the lock if the lease is still valid. Errors are ignored, as the lease expires anyway."""
    if lease.left_s > 0:
        with suppress(PeernodeError), Channel(find_path(), timeout_s=timeout_s, password=password) as channel:
            channel.call(requests.release(lease))


def renew_once(
    find_path: Callable[[], Path], password: Password, timeout_s: float, lease: Lease
) -> PeernodeError | None:
    """Renew `lease` on a new connection. Return the error, or None on success."""
    sent_s = boot_time_s()
    try:
        with Channel(find_path(), timeout_s=timeout_s, password=password) as channel:
            channel.call(requests.renew(lease))
    except PeernodeError as failure:
        return failure
    extend_lease(lease, sent_s)
    return None
