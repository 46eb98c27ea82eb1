"""A lock that a `with` block releases even if a signal handler raises an exception just as it is acquired."""

import threading
from collections.abc import Callable


class SignalSafeLock:
    """Wraps a lock of `threading`, by default a new `RLock`, for use in `with` blocks.

    CPython runs signal handlers when a Python function is entered, and when a C function has returned from a call
    instruction. It calls `__enter__` with such an instruction, before the block is protected, so a handler's
    exception leaves a plain lock held (CPython issue 148874). Here `__enter__` is a Python function that acquires
    the lock without a call instruction, and `__exit__` is the lock's own, which runs no Python code.
    """

    __slots__ = ("__exit__", "_acquisitions")
    __exit__: Callable[..., None]

    def __init__(self, lock: threading.Lock | threading.RLock | None = None) -> None:
        lock = threading.RLock() if lock is None else lock
        self._acquisitions = iter(lock.acquire, False)
        self.__exit__ = lock.__exit__

    def __enter__(self) -> None:
        for _ in self._acquisitions:
            return
