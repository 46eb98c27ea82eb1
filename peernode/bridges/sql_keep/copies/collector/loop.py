"""The main thread of `sql keep DIR --receive-only`: finds and watches the keyspaces, and reports their status."""

import fcntl
import json
import math
import os
import time
from collections import deque
from contextlib import ExitStack, closing, suppress
from itertools import accumulate
from pathlib import Path

from .....bridge_reports import KEEP_TOPIC, RECEIVES, Report
from .....client import PeernodeError
from .....client.answers import Event
from .....client.many_keyspaces import ThreadClient, WatchGroup
from .....responses import Keyspace
from .....system.resource_limits import files_max, raise_file_limit
from .....text.terminal import elide
from ....main_loop import Bridge, already_replicating_error, invalid_error, shortened
from ...shared.checksum_query import COPIES_AFTER
from ...shared.page_store import HEAD_KEY
from ...shared.preconditions import check_file_system
from ...shared.reporter import IN_TRANSFER
from . import limits
from .collected_copy import CollectedCopy, Collection, Outcome, Source
from .workers import Workers


def collect(bridge: Bridge, *, may_discard: bool, history_s: float) -> int:
    """Run `sql keep DIR --receive-only` until it is stopped, and return the exit code. Raises PeernodeError."""
    directory = Path(bridge.location)
    if not os.access(directory, os.R_OK | os.W_OK | os.X_OK):
        raise invalid_error(f"cannot write {directory}", "run this command as the owner of that directory")
    check_file_system(directory)
    with ExitStack() as stack:
        stack.callback(os.close, descriptor := os.open(directory, os.O_RDONLY))
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise already_replicating_error(bridge.location) from None
        shared = Collection(bridge, ThreadClient(bridge.node), may_discard=may_discard, history_s=history_s)
        stack.enter_context(closing(Collector(shared))).run()
    return bridge.exit_code


class Collector:
    """Keeps a read-only copy, `NAME.db`, of the database in each keyspace that matches `PREFIX*`."""

    def __init__(self, collection: Collection) -> None:
        self._collection, self._bridge = collection, collection.bridge
        self._prefix = self._bridge.keyspace.removesuffix("*")
        self._copies: dict[str, CollectedCopy] = {}
        self._listed: set[str] = set()
        self._refusals: dict[str, str] = {}
        """For each matching keyspace of which no copy is kept, the reason."""
        self._watches: dict[str, WatchGroup] = {}
        self._group: WatchGroup | None = None
        self._unswept: deque[CollectedCopy] = deque()
        self._waiting: dict[str, tuple[Outcome, float]] = {}
        """For each copy that needs an update, the result of its last one, and since when it has been waiting."""
        self._survey_due_s = -math.inf
        self._workers = Workers()
        self._tick_s = limits.TICK_S

    def run(self) -> None:
        bridge = self._bridge
        while not bridge.is_stopped:
            with bridge.tolerating(), bridge.node.subscribe(KEEP_TOPIC, answers=True) as requests:
                while not bridge.is_stopped:
                    with bridge.tolerating():
                        self._step()
                    with bridge.tolerating():  # a node with a full disk stores no report
                        bridge.report(self._report)
                    if (request := requests.hear(self._tick_s)) is not None:
                        with suppress(PeernodeError):  # the caller has stopped waiting
                            requests.reply(request, json.dumps(self._answer(request)).encode())

    def close(self) -> None:
        """Stop the worker threads, and turn each database copy into an ordinary, writable one if time allows."""
        for group in {*self._watches.values()}:
            group.close()
        if unclosed := self._workers.close(self._copies.values()):
            names = shortened(", ".join(copy.path.name for copy in unclosed))
            self._bridge.log(f"gave up waiting for copies to close, so they may stay read-only: {names}")

    def _step(self) -> None:
        now_s = time.monotonic()
        if now_s >= self._survey_due_s or not all(group.is_open for group in {*self._watches.values()}):
            self._survey()
        self._sweep()
        for copy in self._copies.values():
            if copy.due_s <= now_s and not self._workers.has(copy):
                self._workers.request(copy)
        self._workers.check(self._copies.values())
        self._note_waiting(now_s)
        due_s = min([self._survey_due_s, *(copy.due_s for copy in self._copies.values())])
        rest_s = 0.0 if self._waiting or self._workers.is_busy else due_s - now_s
        self._tick_s = min(max(limits.TICK_S, rest_s), limits.IDLE_TICK_S)

    def _note_waiting(self, now_s: float) -> None:
        earlier, self._waiting = self._waiting, {}
        for name, copy in self._copies.items():
            if (outcome := copy.outcome).changes != copy.changes:
                known, since_s = earlier.get(name, (outcome, now_s))
                self._waiting[name] = outcome, since_s if known is outcome else now_s

    def _survey(self) -> None:
        """List the matching keyspaces, and start or stop database copies accordingly.

        The daemon sends no notifications of new keyspaces.
        """
        began_s, self._survey_due_s = time.monotonic(), -math.inf
        keyspaces = self._bridge.node.keyspaces()
        listed = {
            keyspace["name"]: keyspace
            for keyspace in keyspaces
            if keyspace["name"].startswith(self._prefix) and keyspace["defined"]
        }
        shortest_s, longest_s = limits.SURVEY_RANGE_S
        rest_s = min(max(shortest_s, len(keyspaces) / limits.SURVEYED_PER_S), longest_s)
        self._adopt(listed)
        self._survey_due_s = began_s + rest_s
        self._bridge.log_state(f"collecting the keyspaces {self._bridge.keyspace} in {self._bridge.location}")

    def _adopt(self, listed: dict[str, Keyspace]) -> None:
        refusals = {name: why for name, keyspace in listed.items() if (why := self._refusal(keyspace))}
        wanted = sorted(listed.keys() - refusals, key=lambda name: (name not in self._watches, name))
        raise_file_limit(needed := limits.FILES_SPARE + limits.FILES_PER_COPY * len(wanted))
        room = max(0, (files_max() - limits.FILES_SPARE) // limits.FILES_PER_COPY)
        why = f"the limit of open files is {files_max()}; raise it to {needed} (LimitNOFILE=, ulimit -Hn)"
        refusals |= dict.fromkeys(wanted[room:], why)
        sources = {
            name: Source(listed[name]["id"], listed[name]["policy"] == "lww") for name in wanted[:room]
        }
        self._release(sources)
        with ExitStack() as turns:  # they begin last, because busy workers would slow this loop down
            for name in sorted(sources.keys() - self._watches, reverse=True):
                if self._bridge.is_stopped:
                    break
                try:
                    turns.callback(self._workers.request, self._watch(name, sources[name]))
                except PeernodeError as error:
                    if error.code in ("no_daemon", "timeout"):
                        raise
                    refusals[name] = error.message
        for name in sorted(refusals.keys() - self._refusals):
            self._bridge.log(f"{name}: not collected: {refusals[name]}")
        for name in sorted(self._listed - listed.keys()):
            self._bridge.log(f"{name}: the keyspace was dropped; its copy stays, and is no longer updated")
        self._listed, self._refusals = {*listed}, refusals

    def _refusal(self, keyspace: Keyspace) -> str:
        name = keyspace["name"].removeprefix(self._prefix)
        if name[:1] in ("", ".") or "/" in name or not name.isprintable():
            return f"{name!r} is empty, begins with a dot, or has a slash or an unprintable character"
        if len(name.encode()) > limits.NAME_BYTES_MAX:
            return "its name is too long for a file"
        if keyspace["conflict"]:
            return "two keyspaces have this name; see `peernode keyspace ls`"
        if keyspace.get("placement") or keyspace["policy"] not in ("lww", "coordinated"):
            return "it is sharded, or has a policy that `sql keep` does not use"
        return ""

    def _release(self, sources: dict[str, Source]) -> None:
        """Close the copies whose keyspace was dropped or replaced, and forget the watches that have ended."""
        for name, copy in [*self._copies.items()]:
            if copy.source not in (None, sources.get(name)):
                if name in self._watches:
                    self._watches[name].close()  # a watch ends only with its connection
                copy.source = None
                self._workers.request(copy)
            elif copy.source is None and not (self._workers.has(copy) or copy.is_open):
                del self._copies[name]
        self._watches = {name: group for name, group in self._watches.items() if group.is_open}

    def _watch(self, name: str, source: Source) -> CollectedCopy:
        if self._group is None or not self._group.has_room:
            self._group = WatchGroup(self._bridge.node, self._on_change)
        self._group.add(name, b"" if source.has_sender else HEAD_KEY)
        if name not in self._copies:
            self._copies[name] = CollectedCopy(self._collection, name, self._path(name))
        copy, self._watches[name] = self._copies[name], self._group
        copy.source = source
        copy.changes += 1
        return copy

    def _path(self, keyspace: str) -> Path:
        return Path(self._bridge.location, f"{keyspace.removeprefix(self._prefix)}.db")

    def _on_change(self, name: str) -> None:
        if (copy := self._copies.get(name)) is not None:
            copy.is_written = True
            copy.changes += 1
            self._workers.request(copy)

    def _sweep(self) -> None:
        """Check the next few database copies, and schedule an update of each that another program has changed."""
        self._unswept = self._unswept or deque(self._copies.values())
        count = max(limits.SWEPT_COPIES_MIN, math.ceil(len(self._copies) * self._tick_s / limits.SWEEP_S))
        for copy in [self._unswept.popleft() for _ in range(min(count, len(self._unswept)))]:
            if copy.is_open and not self._workers.has(copy):
                self._is_unchanged(copy, copy.outcome)

    def _is_unchanged(self, copy: CollectedCopy, outcome: Outcome) -> bool:
        """Return whether a copy's file is as its last update has left it. If it is not, schedule another update."""
        if not (is_unchanged := copy.signature() == outcome.signature):
            self._workers.request(copy)
        return is_unchanged

    def _problems(self, name: str) -> list[str]:
        if name in self._refusals:
            return [f"not collected: {self._refusals[name]}"]
        if name not in self._copies:
            return []
        is_overdue = (
            name in self._waiting and time.monotonic() > self._waiting[name][1] + limits.TURN_OVERDUE_S
        )
        overdue = f"{self._copies[name].path.name} is behind: its update has not finished for minutes"
        return self._copies[name].problems or [overdue] * is_overdue

    def _report(self) -> Report:
        failed = (name for name, copy in self._copies.items() if copy.problems)
        troubled = sorted(filter(self._problems, {*self._refusals, *self._waiting, *failed}))
        detailed, others = troubled[: limits.PROBLEMS_DETAILED_MAX], troubled[limits.PROBLEMS_DETAILED_MAX :]
        problems = [shortened(f"{name}: {'; '.join(self._problems(name))}") for name in detailed]
        if others:
            problems.append(shortened(f"problems also in {', '.join(others)}; see `peernode sql status`"))
        version = {"pages": 0, "total": None, "at_ms": None, "transfer": None}
        report = {"role": RECEIVES, **version, "answers": True, "collects": True, "problems": problems}
        return report | {"troubled": self._brief_problems(troubled), "troubled_count": len(troubled)}

    def _brief_problems(self, names: list[str]) -> dict[str, str]:
        """Return the shortened problems of each copy, for the stored status report.

        If they do not all fit, each copy gets only a hint, for as many copies as fit.
        """
        whole = {name: shortened("; ".join(self._problems(name))) for name in names}
        for found in (whole, {name: elide(text, limits.TROUBLED_CHARS_MAX) for name, text in whole.items()}):
            if len(json.dumps(found)) <= limits.TROUBLED_BYTES_MAX:
                return found
        hint = "see sql status"
        sizes = accumulate(len(json.dumps({name: hint})) for name in names)
        return {
            name: hint for name, size in zip(names, sizes, strict=True) if size <= limits.TROUBLED_BYTES_MAX
        }

    def _answer(self, request: Event) -> Report:
        """Return the reply to `sql status`: the status report and, on request, one page of the list of copies.

        The page starts after the keyspace that the request names.
        """
        answer = self._report() | {"place": self._bridge.location}
        del answer["troubled"]  # the copies need the room
        if not request.data.startswith(COPIES_AFTER):
            return answer
        if not (after := request.data.removeprefix(COPIES_AFTER).decode(errors="replace")):
            self._survey()  # no keyspace that exists may be missing from the answer
            for group in {*self._watches.values()}:
                group.catch_up()
        names = sorted(name for name in self._listed if name > after)
        rows, size = list[Report](), 0
        for name in names[: limits.PAGE_COPIES_MAX]:
            size += len(json.dumps(row := self._row(name)))
            if size > limits.PAGE_BYTES_MAX:
                break
            rows.append(row)
        return answer | {"copies": rows, "has_more": len(rows) < len(names)}

    def _row(self, name: str) -> Report:
        problems = [*map(shortened, self._problems(name))]
        row: Report = {"keyspace": name, "pages": 0, "total": None, "at_ms": None, "current": False}
        if name in self._watches:
            copy = self._copies[name]
            outcome, transfer = copy.outcome, copy.transfer
            is_unchanged = outcome.total is None or self._is_unchanged(copy, outcome)
            is_informed = self._watches[name].is_open and outcome.changes == copy.changes
            row |= {
                "pages": outcome.pages,
                "total": outcome.total if is_unchanged else IN_TRANSFER,
                "at_ms": outcome.at_ms,
                "position": outcome.position if is_unchanged else None,
                "has_sender": copy.source is None or copy.source.has_sender,
                "current": outcome.is_current and is_unchanged and is_informed,
                "transfer": transfer and transfer._asdict(),
            }
        return row | {"problems": problems, "has_file": name not in self._refusals}
