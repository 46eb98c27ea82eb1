"""Fork safety. A fork copies a client, but parent and child must not read from the same socket.

An at-fork hook closes the child's copies of all client sockets immediately; otherwise the daemon would not notice
when the parent exits. The hook also counts forks. Servers written in C may fork without running the hook, so a
process is identified by both its fork count and its PID. The PID alone is not enough: with a new PID namespace,
parent and child may both have PID 1.

A fork copies only the calling thread. In the child, locks held by other threads are never released and their work
never finishes, so each process gets its own locks and background threads.

A program that becomes a daemon also closes all descriptors, and its next files get their numbers. A client's socket
therefore checks that its number is still its own. Check and use are two system calls, so a thread that is between
them can still use the number once. A program that forks first has no such thread.
"""

import os
import sys
from _thread import allocate_lock, start_new_thread
from collections.abc import Callable
from errno import EBADF
from socket import AF_UNIX, socket
from stat import S_ISSOCK
from weakref import WeakSet

ProcessId = tuple[int, int]
"""Identifies a process: (PID, number of forks since this module was imported)."""

Inode = tuple[int, int]
"""Identifies a socket: (device, inode number)."""

InterruptibleSleep = Callable[[float], bool]
"""Sleeps for the given seconds and returns True. Returns False immediately if the worker should stop."""


fork_depth = 0
sockets: WeakSet[OwnedSocket] = WeakSet()
"""The sockets that a forked child must close."""


class OwnedSocket(socket):
    """A Unix socket that a forked child closes, and that never closes or shuts down a descriptor of someone else.

    Call `is_owned` before other operations, which fail with EBADF once it has returned False.
    """

    _inode: Inode | None = None

    def __init__(self, fileno: int | None = None) -> None:
        super().__init__(AF_UNIX, fileno=fileno)
        self._inode = inode_of(self.fileno())
        sockets.add(self)

    def is_owned(self) -> bool:
        """Return whether the descriptor still refers to this socket. If it does not, forget its number."""
        if self._inode is not None and inode_of(self.fileno()) == self._inode:
            return True
        self.detach()
        return False

    def shutdown(self, how: int) -> None:
        self.is_owned()
        super().shutdown(how)

    def close(self) -> None:
        if self.is_owned():
            super().close()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # by then, this module's names may be gone
            self.close()


def inode_of(fd: int) -> Inode | None:
    """Return the socket that a descriptor refers to, or None if it is closed or is another kind of file."""
    try:
        status = os.fstat(fd)
    except OSError as error:
        if error.errno != EBADF:  # A signal handler may raise `TimeoutError`.
            raise
        return None
    return (status.st_dev, status.st_ino) if S_ISSOCK(status.st_mode) else None


def is_disowned(sock: socket) -> bool:
    """Return whether `sock` is an `OwnedSocket` whose descriptor has been closed."""
    return isinstance(sock, OwnedSocket) and not sock.is_owned()


def this_process() -> ProcessId:
    return os.getpid(), fork_depth


def after_fork_in_child() -> None:
    """Count a fork, and close the child's copies of the client sockets. The parent's stay open."""
    global fork_depth
    fork_depth += 1
    for sock in sockets:
        sock.close()


os.register_at_fork(after_in_child=after_fork_in_child)


class PerProcess[T]:
    """A process-local value, created by `factory` on first use in each process. Call the object to get it."""

    def __init__(self, factory: Callable[[], T]) -> None:
        self._factory = factory
        self._values: dict[ProcessId, T] = {}

    def __call__(self) -> T:
        process = this_process()
        value = self._values.get(process)
        return self._values.setdefault(process, self._factory()) if value is None else value


class BackgroundThread:
    """Runs `work` in one background thread per process, started on demand, until `stop` is called.

    Only plain locks are used, because a signal handler's exception can interrupt `Event.set` or `Thread.start`
    halfway.
    """

    def __init__(self, work: Callable[[InterruptibleSleep], object]) -> None:
        self._work, self._is_stopped = work, False
        self._wakers: dict[ProcessId, Callable[[], None]] = {}
        """For each process, the function that wakes its sleeping thread."""

    @property
    def is_started(self) -> bool:
        """Whether the thread has been started in the current process."""
        return this_process() in self._wakers

    def ensure_started(self) -> None:
        """Start the thread in this process if needed. If concurrent calls start several, all but one exit."""
        if not (self._is_stopped or self.is_started):
            start_new_thread(self._run, ())

    def stop(self) -> None:
        self._is_stopped = True
        if (wake := self._wakers.pop(this_process(), None)) is not None:
            wake()

    def _run(self) -> None:
        wakeup = allocate_lock()
        wakeup.acquire()
        wake = wakeup.release
        if self._wakers.setdefault(this_process(), wake) is wake and not self._is_stopped:
            self._work(
                lambda delay_s: not (self._is_stopped or wakeup.acquire(timeout=delay_s) or self._is_stopped)
            )
