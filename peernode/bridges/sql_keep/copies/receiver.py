"""`sql keep FILE --receive-only`: a collector's loop, with one copy whose errors and status are the command's."""

import math
import sqlite3
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from ....bridge_reports import RECEIVES, Report
from ....client.answers import Event
from ....text.progress import ProgressBar
from ...database_lock import restore_lock_file
from ...main_loop import RESPONSE_TIMEOUT_S, Bridge, invalid_error
from ..shared.database import SqliteFile
from ..shared.page_checksums import FileHead
from ..shared.page_store import PageStore
from ..shared.reporter import IN_TRANSFER, TRANSFER_REPORTED_AFTER_S
from ..shared.sent_store import GAP_INTERVAL_S, open_page_store
from ..shared.tamper_detection import FileTampered
from ..shared.transfer import TransferCancelled, show_progress
from .collector.collected_copy import CollectedCopy, Collection, Lane, Outcome, Source, opened_copy
from .collector.limits import TICK_S
from .collector.loop import Collector
from .history.recorder import PRUNE_INTERVAL_S
from .standby import LocalCopy

MISSING_WARNING_S = 30.0
"""How long the keyspace may be missing before that is reported as a problem."""


def receive(bridge: Bridge, bar: ProgressBar, *, may_discard: bool, history_s: float) -> int:
    """Run `sql keep FILE --receive-only` until it is stopped. Return the exit code. Raises PeernodeError."""
    with opened_copy(Path(bridge.location), may_discard=may_discard) as file:
        if (store := await_store(bridge)) is not None:
            shared = Collection(bridge, bridge.node, may_discard=may_discard, history_s=history_s)
            source = Source("", store.has_sender)
            with closing(Receiver(shared, SoleCopy(shared, file), source, bar)) as receiver:
                receiver.run()
    return bridge.exit_code


def await_store(bridge: Bridge) -> PageStore | None:
    """Wait until the keyspace exists, because its policy tells how it is written. Return None if stopped first."""
    warning_s = time.monotonic() + MISSING_WARNING_S
    while not bridge.is_stopped:
        if Path(bridge.location).is_dir():  # it was late, so it was taken for a file
            raise invalid_error(f"{bridge.location} has become a directory", "start this command again")
        with bridge.tolerating():
            if bridge.node.keyspace(bridge.keyspace)["defined"]:
                store = open_page_store(bridge.node, bridge.keyspace)
                bridge.has_keyspace("lww" if store.has_sender else "coordinated")
                bridge.warn("keyspace", "")
                return store
            bridge.log_state(
                f"waiting for a writer to create the keyspace {bridge.keyspace!r}; "
                f"if the writer is a leaf, run on a member: {bridge.creation_command('lww')}"
                + f"; to use that name as a pattern, create the directory {bridge.location} and restart"
                * bridge.keyspace.endswith("*")
            )
            if time.monotonic() > warning_s:
                problem = (
                    f"the keyspace {bridge.keyspace!r} does not exist; check --keyspace, or start its writer"
                )
                bridge.warn("keyspace", problem + ", or create the directory" * bridge.keyspace.endswith("*"))
            bridge.report(lambda: {"role": RECEIVES, "pages": 0, "total": None, "at_ms": None})
        bridge.wait(TICK_S)
    return None


class SoleCopy(CollectedCopy):
    """The only copy of a process, in `file`. It need not leave time or space to others.

    A turn that fails leaves its exception in `error`, for the main thread to raise.
    """

    def __init__(self, collection: Collection, file: SqliteFile) -> None:
        super().__init__(collection, collection.bridge.keyspace, file.path)
        self.file, self._reach = file, Lane.SLOW
        self.error: Exception | None = None
        self.began_s, self.turn_ended = math.inf, threading.Event()

    @property
    def lane(self) -> Lane:
        return Lane.SLOW

    @property
    def problems(self) -> list[str]:
        current = self._opened[1].problems.copy() if self._opened else {}
        return [*filter(None, (self.schedule.problem, *current.values()))]

    def take_turn(self, reach: Lane) -> None:
        changes, self.began_s = self.changes, time.monotonic()
        outcome, awaited = self.outcome._replace(total=None, signature=self.signature()), "another attempt"
        try:
            with self._lock, suppress(FileTampered, TransferCancelled):  # the next turn handles tampering
                outcome, awaited = self._update()
        except Exception as error:  # noqa: BLE001
            self.error = error
        now_s, self.began_s = time.monotonic(), math.inf
        self.outcome, self.transfer = outcome._replace(changes=changes), None
        self._audit_due_s = min(self._audit_due_s, now_s + GAP_INTERVAL_S)
        self.due_s = now_s + TICK_S if awaited else min(now_s + PRUNE_INTERVAL_S, self._next_turn_s(now_s, 0))
        self.turn_ended.set()

    def wait(self, timeout_s: float) -> None:
        time.sleep(timeout_s)

    def log_state(self, state: str) -> None:
        self._collection.bridge.log_state(state)

    def _log(self, text: str) -> None:
        self._collection.bridge.log(text)

    def _open_file(self, path: Path, stack: ExitStack) -> SqliteFile:
        return self.file

    def _check_growth(self, local: LocalCopy, head: FileHead) -> None:
        """Allow any size."""

    def _judge(self, local: LocalCopy, store: PageStore, head: FileHead | None) -> tuple[Outcome, str]:
        local.audit()
        return super()._judge(local, store, head)


class Receiver(Collector):
    """Keeps `copy` up to date with `source`, which has a sender or failover, and shows its transfers on `bar`."""

    def __init__(self, collection: Collection, copy: SoleCopy, source: Source, bar: ProgressBar) -> None:
        super().__init__(collection)
        self._copy = copy
        self._source = source
        self._bar = bar
        self._copies[copy.keyspace] = copy

    def close(self) -> None:
        """Turn the copy into an ordinary, writable database, however long its last update takes."""
        for group in self._watches.values():
            group.close()
        self._workers.close()
        self._copy.close(leaves_writable=self._bridge.is_stopped)

    def _survey(self) -> None:
        self._watch(self._copy.keyspace, self._source)
        self._survey_due_s = math.inf
        self._await_turn()

    def _step(self) -> None:
        super()._step()
        copy = self._copy
        restore_lock_file(copy.path)
        self._bridge.warn("gap", copy.gap_problem)
        if transfer := copy.transfer:
            show_progress(self._bar, copy.path.name, transfer)
        else:
            self._bar.finish()
        self._raise_error()

    def _await_turn(self) -> None:
        """Request a turn, and wait until it has ended or has become a transfer."""
        copy, until_s = self._copy, time.monotonic() + RESPONSE_TIMEOUT_S
        copy.changes = wanted = copy.changes + 1
        self._workers.request(copy)
        while copy.outcome.changes < wanted and not self._is_in_transfer and time.monotonic() < until_s:
            copy.turn_ended.wait(TRANSFER_REPORTED_AFTER_S)
            copy.turn_ended.clear()

    @property
    def _is_in_transfer(self) -> bool:
        return bool(self._copy.transfer) and time.monotonic() > self._copy.began_s + TRANSFER_REPORTED_AFTER_S

    def _raise_error(self) -> None:
        """Raise the error of the last turn, unless another turn may succeed."""
        if (error := self._copy.error) is not None:
            self._copy.error = None
            with self._bridge.tolerating(OSError, sqlite3.DatabaseError):
                raise error

    def _report(self) -> Report:
        transfer = self._copy.transfer if self._is_in_transfer else None
        version = {"pages": 0, "total": None, "at_ms": None, "transfer": transfer and transfer._asdict()}
        return {"role": RECEIVES, **version, "answers": True, "problems": self._copy.problems}

    def _answer(self, request: Event) -> Report:
        self._await_turn()
        report, outcome = self._report(), self._copy.outcome
        version = {"pages": self._copy.file.page_count, "at_ms": outcome.at_ms or 0}
        total = IN_TRANSFER if report["transfer"] else outcome.total
        return report | version | {"place": self._bridge.location, "total": total}
