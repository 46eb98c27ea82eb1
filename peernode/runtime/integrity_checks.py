"""Schedules database integrity checks (store/check.py): at startup, daily, and on any sign of corruption.

A check that finds corruption stops the node. The daemon then rebuilds the database and restarts
(daemon/store_repair.py).
"""

from collections.abc import Awaitable, Callable
from math import inf
from pathlib import Path
from sqlite3 import DatabaseError, OperationalError
from typing import TypeGuard

import trio

from peernode.protocol.replica.store import CorruptRow

from ..limits import CHECK_AT_START_BYTES_MAX, CHECK_REUSE_FACTOR, INTEGRITY_CHECK_INTERVAL_S
from ..memory_budget import FULL_BUDGET, MemoryBudget
from ..store.check import check
from .time_and_random import Environment

IntegrityResult = int | CorruptRow | DatabaseError
"""The result of an integrity check: the number of missing keys, or the error that the check raised."""

RESPONSE_GRACE_S = 0.3
"""How long the node keeps running after finding corruption, so that waiting clients receive the result."""


class CheckFailed(CorruptRow):
    """An integrity check of a running node has found corruption."""


def is_corruption(result: IntegrityResult) -> TypeGuard[CorruptRow | DatabaseError]:
    """Return whether a check found corruption. An `OperationalError` only means that it could not run."""
    return not isinstance(result, int | OperationalError)


class IntegrityChecker:
    """Runs integrity checks of the database in a worker thread, one at a time."""

    def __init__(self, database: Path, environment: Environment, memory: MemoryBudget = FULL_BUDGET) -> None:
        self._database, self._environment = database, environment
        self._cache_bytes = memory.check_cache_bytes
        self._callbacks: list[Callable[[IntegrityResult], None]] = []
        self._requested = trio.Event()
        self._missing_keys, self._cached_until_s = 0, -inf
        self.apply_journal: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint
        """Returns once the database contains the commits so far."""
        self._is_stopped = False
        self._has_seen_damage = False
        self._damage_listener: Callable[[], None] = lambda: None

    def watch_for_damage(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever keys are missing or a row is corrupt, and now if that has already happened."""
        self._damage_listener = listener
        if self._has_seen_damage:
            listener()

    def on_corrupt_row(self) -> None:
        """Request a check, because a read has found a row that fails its checksum."""
        self._report_damage()
        self.request(force=False)

    def check_at_startup(self) -> None:
        """Check a small database now, before it is read, or schedule a background check of a large one.

        Raises `CorruptRow` or `DatabaseError` if the immediate check fails.
        """
        if self._database.stat().st_size > CHECK_AT_START_BYTES_MAX:
            self.request(force=True)
        elif check(self._database, cache_bytes=self._cache_bytes):
            self._report_damage()

    def request(self, on_result: Callable[[IntegrityResult], None] | None = None, *, force: bool) -> None:
        """Request a new integrity check, and call `on_result` with its result.

        Unless `force` is set, the result of a recent check is reused. A check that is already running does not
        count.
        """
        if not force and self._environment.now().mono_s < self._cached_until_s:
            if on_result is not None:
                on_result(self._missing_keys)
            return
        self._callbacks += filter(None, [on_result])
        self._requested.set()

    async def run(self) -> None:
        """Run requested and periodic integrity checks. Raises `CheckFailed` on corruption."""
        try:
            while True:
                with trio.move_on_after(INTEGRITY_CHECK_INTERVAL_S):
                    await self._requested.wait()
                self._requested = trio.Event()
                callbacks = self._callbacks
                self._callbacks = []
                if callbacks:  # a client's check covers the writes of the last minutes too
                    await self.apply_journal()
                result = await self._check()
                for on_result in callbacks:
                    on_result(result)
                if is_corruption(result):
                    await trio.sleep(RESPONSE_GRACE_S)
                    raise CheckFailed(str(result)) from result
        finally:
            self._is_stopped = True

    async def _check(self) -> IntegrityResult:
        started_s = self._environment.now().mono_s
        try:
            self._missing_keys = await self._count_missing()
            if self._missing_keys:  # the journal may have the missing keys, or the corrected count
                await self.apply_journal()
                started_s = self._environment.now().mono_s
                self._missing_keys = await self._count_missing()
        except (CorruptRow, DatabaseError) as error:
            return error
        now_s = self._environment.now().mono_s
        self._cached_until_s = now_s + CHECK_REUSE_FACTOR * (now_s - started_s)
        if self._missing_keys:
            self._report_damage()
        return self._missing_keys

    async def _count_missing(self) -> int:
        return await trio.to_thread.run_sync(
            check, self._database, lambda: self._is_stopped, self._cache_bytes, abandon_on_cancel=True
        )

    def _report_damage(self) -> None:
        self._has_seen_damage = True
        self._damage_listener()
