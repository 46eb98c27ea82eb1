"""Keeps one folder in step for as long as the bridge runs: it decides when a path is looked at.

A path is taken when it has kept still. Deletes also wait until no more are noticed, and then whether anything is
left: a folder that is empty all at once, or another one than before, is more likely not mounted than meant so.
"""

from __future__ import annotations

import math
import os
import sqlite3
import stat
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from ... import registry
from ...client import Changes, PeernodeError
from ...limits import BRIDGE_BATCH_KEYS_MAX, FOLDER_PATHS_MAX, REPORTED_NAMES_MAX
from ..bridge import REPORT_AGAIN_S, REPORT_S, Bridge, alone, refusal
from ..children import check_command
from ..ledger import Ledger
from .entries import FOLDER, GONE, Stamp, is_body, is_inside
from .folder import Folder
from .hook import Hook
from .ignoring import IGNORE_FILE, Ignoring
from .memory import Memory
from .merging import Merging, in_order
from .noticing import Noticing

STILL_S = 0.2
OPEN_STILL_S = 10.0
"""How long a file has to keep still that a program has open for writing."""
DELETES_CALM_S, DELETES_WAIT_S = 0.5, 3.0
"""Deletes go when no other one was noticed for so long, or when they have waited for so long."""
WALK_S, DEAF_WALK_S = 300.0, 2.0
HELD_AGAIN_S = 1.0, 30.0
"""How soon a path is tried again that could not be read or written: at first, and at the latest."""


def mirror(bridge: Bridge, command: list[str], *, is_named: bool) -> int:
    """Go on until the bridge is stopped. Returns the exit code. Raises PeernodeError.

    `is_named`: somebody has said which keyspace, so it may be that of another folder.
    """
    root, home = Path(bridge.place), registry.home().resolve()
    check_command(command)
    if home.is_relative_to(root):
        raise refusal(f"{root} holds {home}, with the secrets of this node", "name a folder beside that")
    notes = home / ".files" / bridge.id
    notes.parent.mkdir(0o700, parents=True, exist_ok=True)
    if not is_named:
        bridge.take_default(f"the keyspace {bridge.keyspace!r}")
    with alone(notes.with_suffix(".lock"), str(root)), closing(Memory(notes)) as memory:
        if "inode" not in memory.facts:
            root.mkdir(exist_ok=True)
        with closing(Hook(command, memory, bridge.say)) as hook:
            Mirror(bridge, Folder(root, bridge.name), memory, hook).run()
    return bridge.exit_code


class Mirror:
    """Two threads only gather: what the kernel tells, and what the store does."""

    def __init__(self, bridge: Bridge, folder: Folder, memory: Memory, hook: Hook) -> None:
        self._bridge, self._folder, self._memory, self._hook = bridge, folder, memory, hook
        ledger = Ledger(bridge.node, bridge.keyspace, is_body)
        self._merging = Merging(folder, memory, ledger, bridge.name, self._below)
        self._ignoring, self._noticing = Ignoring(folder.root), Noticing(folder.root, bridge.ring)
        self._heard: dict[bytes, str | None] = {}
        self._failure: PeernodeError | None = None
        self._stored: set[bytes] = set()
        """All keys of the store."""
        self._due: dict[bytes, float] = {}
        """Paths to be looked at, and when."""
        self._still: dict[bytes, tuple[Stamp, float]] = {}
        """Those that have changed: how they were found, and since when."""
        self._walked_s = self._deleted_s = self._walk_after_s = -math.inf
        self._pause = ""
        self._told: dict[bytes, tuple[str, float]] = {}

    def run(self) -> None:
        bridge, changes = self._bridge, None
        while not bridge.is_stopped:
            with bridge.bearing(OSError, sqlite3.OperationalError):
                changes = changes or self._begin()
                if self._failure is not None:
                    raise self._failure
                next_s = self._round()
                bridge.tell(
                    self._pause or f"{bridge.place} is kept the same as the keyspace {bridge.keyspace!r}"
                )
                next_s = min(next_s, self._hook.step(is_calm=not self._heard and next_s > time.monotonic()))
                bridge.report(self._report)
                bridge.wait(
                    min(next_s - time.monotonic(), REPORT_S if bridge.is_report_late else REPORT_AGAIN_S)
                )

    def _begin(self) -> Changes:
        bridge = self._bridge
        if not bridge.has_keyspace("manual"):
            bridge.node.create_keyspace(bridge.keyspace, "manual")
        # The ignore file comes first: it says what else goes along.
        is_new = self._memory.of(IGNORE_FILE).version is None
        if is_new and self._is_there() and not self._folder.stamp(IGNORE_FILE):
            self._merging.bring({IGNORE_FILE: ()}, self._ignoring.has, self._hook.arm)
        changes = bridge.node.watch(keyspace=bridge.keyspace)
        self._heard = dict.fromkeys(self._memory.known)
        while not changes.is_complete and not bridge.is_stopped:
            self._hear(changes, 1)
        threading.Thread(target=self._listen, args=(changes,), daemon=True).start()
        return changes

    def _listen(self, changes: Changes) -> None:
        try:
            while True:
                self._hear(changes, None)
                self._bridge.ring()
        except PeernodeError as error:
            self._failure = PeernodeError(error.message, hint=error.hint)
            self._bridge.ring()

    def _hear(self, changes: Changes, wait_s: float | None) -> None:
        if (change := changes.hear(wait_s)) is None:
            return
        if change.type == "resync":
            self._heard.update(dict.fromkeys(self._memory.known.copy()))
        elif is_inside(change.key):
            self._heard[change.key] = change.version if change.value else None

    def _round(self) -> float:
        """Do what is due. Returns when more will be."""
        if not self._is_there():
            return time.monotonic() + 1
        self._gather()
        now_s, ready = time.monotonic(), {}
        for path in [path for path, due_s in self._due.items() if due_s <= now_s]:
            if (stamp := self._stamp_if_still(path, now_s)) is not None:
                ready[path] = stamp
        order = in_order(
            {path: not stamp for path, stamp in ready.items() if self._memory.of(path).here.kind != GONE}
        )
        order = [*order, *sorted(ready.keys() - order)]
        for at in range(0, len(order), BRIDGE_BATCH_KEYS_MAX):
            if self._bridge.is_stopped or not self._is_there():
                break
            self._bring({path: ready[path] for path in order[at : at + BRIDGE_BATCH_KEYS_MAX]})
        return min([self._next_walk_s, *self._due.values()])

    def _bring(self, stamps: dict[bytes, Stamp]) -> None:
        if self._merging.bring(stamps, self._ignoring.has, self._hook.arm):
            self._hook.arm()
        for path in stamps:
            del self._due[path]
            self._still.pop(path, None)
            if (why := self._merging.held.get(path)) is not None:
                self._hold(path, why)
            else:
                self._told.pop(path, None)

    def _hold(self, path: bytes, why: str) -> None:
        """It is told when it has failed twice: a folder may come a moment after its files."""
        told, pause_s = self._told.get(path, ("", 0.0))
        if pause_s and why != told:
            self._bridge.say(f"{os.fsdecode(path)} is left out: {why}")
        pause_s = min(max(2 * pause_s, HELD_AGAIN_S[0]), HELD_AGAIN_S[1])
        self._told[path] = why if pause_s > HELD_AGAIN_S[0] else "", pause_s
        self._merging.held[path], self._due[path] = why, time.monotonic() + pause_s

    def _gather(self) -> None:
        noticed, now_s = self._noticing.paths, time.monotonic()
        is_walking = now_s >= self._next_walk_s
        if is_walking or IGNORE_FILE in noticed:
            self._read_rules()
        while self._heard:
            path, version = self._heard.popitem()
            self._stored.add(path)
            if version is None or version != self._memory.of(path).context:
                self._due[path] = now_s
        while noticed:
            self._due[noticed.pop()] = now_s
        if is_walking:
            self._walk(now_s)

    def _read_rules(self) -> None:
        try:
            rules = Ignoring(self._folder.root)
        except PeernodeError as error:
            self._bridge.say(f"{error.message}; the rules of before hold")
            return
        if rules.text != self._ignoring.text:
            self._ignoring, self._noticing.is_all_due = rules, True
            self._due |= dict.fromkeys(self._stored, 0.0)

    @property
    def _next_walk_s(self) -> float:
        if self._noticing.is_all_due:
            return self._walk_after_s
        return max(self._walk_after_s, self._walked_s + (DEAF_WALK_S if self._noticing.deaf else WALK_S))

    def _walk(self, now_s: float) -> None:
        """It takes no more than a fifth of the time, however often folders change."""
        unseen = {path for path, known in self._memory.known.items() if known.stamp != ()}
        for count, (path, stamp) in enumerate(self._noticing.walk(self._ignoring)):
            if count >= FOLDER_PATHS_MAX:
                text = f"{self._folder.root} has more than {FOLDER_PATHS_MAX} files and folders"
                raise PeernodeError(
                    text, code="too_large", hint=f"leave some out, in {os.fsdecode(IGNORE_FILE)}"
                )
            unseen.discard(path)
            if stamp != self._memory.of(path).stamp:
                self._due.setdefault(path, now_s)
        for path in unseen:
            self._due.setdefault(path, now_s)
        if self._noticing.deaf and self._walked_s == -math.inf:
            self._bridge.say(f"{self._noticing.deaf}: all is looked through every {DEAF_WALK_S:g} s")
        self._walked_s = time.monotonic()
        self._walk_after_s = self._walked_s + 4 * (self._walked_s - now_s)

    def _stamp_if_still(self, path: bytes, now_s: float) -> Stamp | None:
        """Else it is due again later, or never if it is ignored."""
        known = self._memory.of(path)
        try:
            stamp = self._folder.stamp(path)
        except OSError as error:
            self._hold(path, error.strerror or str(error))
            return None
        is_folder = stat.S_ISDIR(stamp[0]) if stamp else known.here.kind == FOLDER
        if self._ignoring.has(path, is_folder):
            del self._due[path]
            self._merging.held.pop(path, None)
            return None
        if stamp == known.stamp:
            return stamp
        is_delete = known.here.kind != GONE and (not stamp or (known.here.kind == FOLDER and not is_folder))
        if self._still.get(path, (None, 0))[0] != stamp:
            self._still[path] = stamp, now_s
            self._deleted_s = now_s if is_delete else self._deleted_s
        since_s = self._still[path][1]
        until_s = since_s + STILL_S
        if is_delete:
            until_s = min(self._deleted_s + DELETES_CALM_S, since_s + DELETES_WAIT_S)
        elif until_s <= now_s < since_s + OPEN_STILL_S and self._folder.is_being_written(path):
            until_s = now_s + STILL_S
        if until_s > now_s:
            self._due[path] = until_s
            return None
        return stamp

    def _is_there(self) -> bool:
        """Whether the folder may be believed. After a doubt, what is missing in it comes again."""
        memory, root = self._memory, self._folder.root
        try:
            inode = root.stat().st_ino % (1 << 63)
            with os.scandir(os.fsencode(root)) as found:
                is_empty = all(self._ignoring.has(it.name, it.is_dir()) for it in found)
        except (FileNotFoundError, NotADirectoryError):
            inode, is_empty = -1, True
        is_other = inode != memory.facts.get("inode", inode)
        if inode < 0 or (is_empty and memory.files > (0 if is_other or self._pause else 1)):
            state = "gone" if inode < 0 else "empty"
            self._pause = (
                f"{root} is {state} all at once (not mounted?): nothing is deleted, and nothing is written. "
                "As soon as a file is in it, the others come back"
            )
            memory.note("inode", -1)
            return False
        if is_other:
            memory.know((path, known._replace(is_doubted=True)) for path, known in memory.known.items())
            self._bridge.say(
                f"{root} is not as it was left: what it lacks comes back, what differs is a conflict"
            )
            self._noticing.is_all_due = True
            self._due |= dict.fromkeys(memory.known, 0.0)
        memory.note("inode", inode)
        self._pause = ""
        return True

    def _below(self, prefix: bytes) -> list[bytes]:
        return [path for path in self._stored if path.startswith(prefix)]

    def _report(self) -> dict[str, Any]:
        memory, held = self._memory, self._merging.held
        return {
            "files": memory.files,
            "total": memory.total,
            "pending": len(self._due.keys() - held.keys()),
            "paused": self._pause or None,
            "conflict_count": len(memory.conflicts),
            "conflicts": [shown(path) for path in sorted(memory.conflicts)[:REPORTED_NAMES_MAX]],
            "left_out_count": len(held),
            "left_out": [
                {"path": shown(path), "why": held[path]} for path in sorted(held)[:REPORTED_NAMES_MAX]
            ],
        }


def shown(path: bytes) -> str:
    return path[-200:].decode(errors="backslashreplace")
