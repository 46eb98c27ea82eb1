"""Limits on the CPU time, the writes and the reply size of one request.

A script, a transaction or a command with many arguments runs without interruption, so all other clients wait for
it. Its long loops call `RequestBudget.checkpoint`, which stops the request when its CPU time is used up. A stopped
request is rolled back and leaves no writes, messages or keyspace events. Keepalives are sent while a request runs,
so that peers do not suspect this node of having failed.
"""

from collections.abc import Callable, MutableMapping
from dataclasses import dataclass
from functools import partial
from time import monotonic, thread_time

from ...limits import (
    CLIENTS_BYTES_MAX,
    KEEPALIVE_INTERVAL_S,
    REPLY_BYTES_ALWAYS,
    REPLY_BYTES_MAX,
    REQUEST_CPU_S,
    REQUEST_CPU_S_MAX,
    REQUEST_CPU_S_PER_KEY,
    REQUEST_SLOWDOWN_MAX,
    SMALL_MESSAGE_BYTES,
    UNREAD_BYTES_MAX,
)
from ...runtime.runtime import Runtime
from .resp.encoder import CommandError

CHECK_INTERVAL_S = 0.002
"""How often `checkpoint` reads the CPU clock, which takes a system call."""

MEMBERS_PER_KEY = 20
"""Reading this many collection members extends a request's time limit as much as accessing one key does."""

OUT_OF_TIME = (
    f"the request used up its CPU time ({REQUEST_CPU_S} s, and up to {REQUEST_CPU_S_MAX} s with many keys); "
    "split it into smaller requests"
)
TOO_LARGE = (
    f"the reply would be larger than {REPLY_BYTES_MAX >> 20} MiB; "
    "ask for less at a time, or iterate with SCAN, HSCAN, SSCAN or ZSCAN"
)
OUTPUT_BACKLOGGED = (
    f"the reply is too large while clients leave {CLIENTS_BYTES_MAX >> 20} MiB of replies unread; "
    "try again later, or ask for less at a time"
)

BENCHMARK_S = 0.0005
"""The CPU time of one pass of the `measure_slowdown` benchmark on the reference machine.

Slower machines get proportionally longer time limits.
"""

REMEASURE_FACTOR = 1.5
"""A long request measures the machine's speed again whenever its CPU time has grown by this factor.

The speed of a shared or throttled CPU changes within seconds.
"""


def measure_slowdown() -> float:
    """Return how many times slower this machine is than the time limits assume.

    The result comes from a short benchmark, and is clamped between 1 and `REQUEST_SLOWDOWN_MAX`.
    """
    samples_s = []
    for _ in range(3):
        started_s = thread_time()
        for number in range(4000):
            {number: number}.get(number)
        samples_s.append(thread_time() - started_s)
    return min(max(1.0, min(samples_s) / BENCHMARK_S), REQUEST_SLOWDOWN_MAX)


class RequestStopped(Exception):
    """A request has exceeded the limit named in the message, and must be rolled back.

    Unlike `CommandError`, this error cannot be caught by a script.
    """


@dataclass(slots=True)
class BufferUsage:
    """Total bytes for all clients: of unsent replies, and of requests that are incomplete or queued by MULTI."""

    unsent_bytes: int = 0
    pending_request_bytes: int = 0


class RequestBudget:
    """Tracks and limits the resources that the running request uses.

    All clients share one instance, because only one request runs at a time.
    """

    def __init__(self, runtime: Runtime, buffers: BufferUsage) -> None:
        self._buffers, self._runtime = buffers, runtime
        self.store = runtime.root_store
        """The store that the running request uses: the root store, or one shard replica."""
        self.is_active = False
        """Whether a request is running inside `run_limited`, and so can be stopped and rolled back."""
        self.reply_bytes = 0
        """The total size of the values that `add_reply_bytes` has counted for the current command's reply."""
        self.lua_s = 0.0
        """The CPU time that the request has used in the Lua process."""
        self._undo: list[Callable[[], object]] = []
        self._keys: set[int] = set()
        self._started_s = self._check_at_s = self._keepalive_at_s = 0.0
        self._remeasure_at_s = 0.0
        self._slowdown = 1.0
        """The factor by which the time limit is extended on a slow machine.

        It is first measured when the request has used half of its time. The highest measurement counts.
        """
        self._rows_before = self._bytes_before = 0
        self._members: dict[int, int] = {}

    def run_limited[T](self, work: Callable[[], T], *, writes: bool) -> T:
        """Call `work` under the request limits. If it raises `RequestStopped`, undo its effects and re-raise.

        Nested calls, such as scripts in a transaction, share the time limit of the outermost call.
        """
        is_outermost, undo_length = not self.is_active, len(self._undo)
        if is_outermost:
            self._begin()
        roll_back = self.store.savepoint() if writes else None
        try:
            return work()
        except RequestStopped:
            self._runtime.send_keepalive()  # a large rollback is the longest stretch without a keepalive
            while len(self._undo) > undo_length:
                self.keep_alive()
                self._undo.pop()()
            if roll_back is not None:
                roll_back()
            raise
        finally:
            self.keep_alive()  # the commit may take a while, too
            if is_outermost:
                self.is_active = False
                self._undo.clear()
                self._keys.clear()
                self._members.clear()

    def on_stop(self, undo: Callable[[], object]) -> None:
        """Register `undo` to be called if the running request is stopped, to roll back state outside the store."""
        if self.is_active:
            self._undo.append(undo)

    def restore_on_stop[K, T](self, mapping: MutableMapping[K, T], key: K) -> None:
        """Arrange for `mapping[key]` to be restored to its current state if the running request is stopped."""
        if self.is_active:
            is_present = key in mapping
            self.on_stop(
                partial(mapping.update, {key: mapping[key]})
                if is_present
                else partial(mapping.pop, key, None)
            )

    def checkpoint(self, key: bytes | None = None) -> None:
        """Raise `RequestStopped` if the request is out of CPU time, and send peers a keepalive if one is due.

        Each distinct `key` passed in extends the request's time limit.
        """
        if not self.is_active:
            return
        if key is not None:
            self._keys.add(hash(key))
        if (now_s := monotonic()) >= self._check_at_s:
            self._check_at_s = now_s + CHECK_INTERVAL_S
            self.keep_alive()
            if self.remaining_s <= 0:
                raise RequestStopped(OUT_OF_TIME)

    def allow_members(self, key: bytes, count: int) -> None:
        """Extend the request's time limit for reading a collection of `count` members, once per key."""
        if self.is_active and count >= MEMBERS_PER_KEY:
            self._members[hash(key)] = count // MEMBERS_PER_KEY

    @property
    def remaining_s(self) -> float:
        """The CPU time that the request may still use in this process."""
        keys_and_rows = len(self._keys) + self.store.staged_rows - self._rows_before
        keys_and_rows += sum(self._members.values())
        allowed_s = min(REQUEST_CPU_S + keys_and_rows * REQUEST_CPU_S_PER_KEY, REQUEST_CPU_S_MAX)
        used_s = thread_time() - self._started_s
        if (total_s := used_s + self.lua_s) > max(allowed_s / 2, self._remeasure_at_s):
            self._slowdown = max(self._slowdown, measure_slowdown())
            self._remeasure_at_s = total_s * REMEASURE_FACTOR
        return allowed_s * self._slowdown - used_s

    @property
    def written_bytes(self) -> int:
        """The size of the rows that the running request has written."""
        return self.store.turn_bytes - self._bytes_before

    def keep_alive(self) -> None:
        """Send a keepalive to the peers if one is due.

        The request is not charged for it, because the number of keepalives grows with the machine's other load.
        """
        if (now_s := monotonic()) >= self._keepalive_at_s:
            self._keepalive_at_s, before_s = now_s + KEEPALIVE_INTERVAL_S, thread_time()
            self._runtime.send_keepalive()
            self._started_s += thread_time() - before_s

    def add_reply_bytes(self, size: int) -> None:
        """Count a value's size before it is copied into the reply of a command with many arguments.

        Raises `CommandError` if the reply would become too large.
        """
        if self.is_active:
            self.reply_bytes += size
            self.check_reply(self.reply_bytes)

    def check_reply(self, size: int) -> None:
        """Raise `CommandError` if a reply of `size` bytes is too large, by itself or given the output backlog."""
        if size > REPLY_BYTES_ALWAYS and (reason := self.reply_size_error(size)):
            raise CommandError(f"ERR {reason}")
        if (
            size > SMALL_MESSAGE_BYTES
            and self._buffers.unsent_bytes >= UNREAD_BYTES_MAX
            and not self.is_active
        ):
            raise CommandError(f"ERR {OUTPUT_BACKLOGGED}")

    def reply_size_error(self, size: int) -> str:
        """Return the reason to reject a reply of `size` bytes, or an empty string if the size is acceptable."""
        if size > REPLY_BYTES_MAX:
            return TOO_LARGE
        return (
            OUTPUT_BACKLOGGED
            if size > max(REPLY_BYTES_ALWAYS, CLIENTS_BYTES_MAX - self._buffers.unsent_bytes)
            else ""
        )

    def _begin(self) -> None:
        now_s = monotonic()
        self._check_at_s, self._keepalive_at_s = now_s + CHECK_INTERVAL_S, now_s + KEEPALIVE_INTERVAL_S
        self._started_s, self._rows_before = thread_time(), self.store.staged_rows
        self._bytes_before = self.store.turn_bytes
        self.is_active = True
        self.lua_s = 0.0
        self._slowdown = 1.0
        self._remeasure_at_s = 0.0
