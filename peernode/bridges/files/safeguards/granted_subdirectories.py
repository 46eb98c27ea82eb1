"""Pauses syncing in a subdirectory that is suddenly missing or empty, if a user has a grant for just that path.

On that user's leaves, the subdirectory is the whole synchronized directory. It therefore gets the same protection
against deleting all files that root_monitor.py gives the root directory.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from ....client import PeernodeError
from ...main_loop import Bridge
from ..disk.directory_io import SyncedDirectory
from ..ignore.rules import IgnoreRules
from ..path_versions import ABSENT, is_safe_path, parents_of
from ..state_db import StateDb
from .missing_files import has_files, pause_message, recorded_files

PAUSED = "paused "
"""The prefix of the name under which the state database records a paused subdirectory. Its path follows in hex."""
USERS_PER_PAGE = 1000


class GrantedSubdirectories:
    """Pauses syncing in a subdirectory for which a user has a grant, if it is suddenly empty or missing.

    `paused` maps each paused subdirectory to a message for the operator.
    """

    def __init__(
        self, bridge: Bridge, directory: SyncedDirectory, state_db: StateDb, ignore_rules: IgnoreRules
    ) -> None:
        self._bridge, self._root, self._state_db = bridge, directory.root, state_db
        self._ignore_rules = ignore_rules
        self._may_ask = not (bridge.is_read_only or bridge.is_on_leaf)
        names = (name for name, value in state_db.meta.items() if value and name.startswith(PAUSED))
        paths = (bytes.fromhex(it.removeprefix(PAUSED)) for it in names)
        self.paused = {it: self._message(it) for it in paths}

    def read(self) -> set[bytes]:
        """Return the subdirectories for which users have grants, or none if this process does not list users.

        Raises PeernodeError.
        """
        prefixes, after = set[bytes](), ""
        try:
            while self._may_ask and (
                users := self._bridge.node.call("user.list", after=after, limit=USERS_PER_PAGE)
            ):
                grants = (it for user in users for it in user["grants"])
                prefixes.update(it["prefix"] for it in grants if it["keyspace"] == self._bridge.keyspace)
                after = users[-1]["name"]
        except PeernodeError as error:
            if error.code not in ("not_allowed", "invalid", "unknown_method"):
                raise
            self._may_ask = False
        return {it[:-1] for it in prefixes if it.endswith(b"/") and is_safe_path(it[:-1])}

    def refilled(self) -> set[bytes]:
        """Return the subdirectories that were paused for being empty, and have a file again."""
        return {it for it in self.paused if self._has_files(it)}

    def check(self, missing: Iterable[bytes], refilled: set[bytes]) -> set[bytes]:
        """Pause the granted subdirectories that the `missing` paths leave empty, and resume the `refilled` ones.

        Call it before the deletes are merged. Returns the subdirectories whose state has changed.
        """
        deleted = (it for it in missing if self._state_db.get(it).local.kind != ABSENT)
        parents = {it for path in deleted for it in parents_of(path) if it} if self._may_ask else set()
        empty = (self.paused.keys() - refilled) | {it for it in parents if not self._has_files(it)}
        granted = empty and empty & self.read()
        paused = {it for it in granted if it in self.paused or self._had_files(it)}
        for path in (changed := paused ^ self.paused.keys()):
            self._state_db.set_meta(PAUSED + path.hex(), path in paused)
            if path in paused:
                self.paused[path] = self._message(path)
                self._bridge.log(self.paused[path])
            else:
                del self.paused[path]
        return changed

    def _has_files(self, path: bytes) -> bool:
        return self._exists(path) and has_files(self._root, self._ignore_rules, start=path + b"/")

    def _had_files(self, path: bytes) -> bool:
        """Return whether an emptied subdirectory had enough files to be worth a pause.

        A file that would be restored, instead of being deleted elsewhere, does not count.
        """
        files = recorded_files(self._state_db, self._ignore_rules, path + b"/")
        at_least = 2 if self._exists(path) else 1
        trusted = (it for it in files if not self._state_db.get(it).distrust)
        return len(list(islice(trusted, at_least))) == at_least

    def _exists(self, path: bytes) -> bool:
        with suppress(OSError):
            return stat.S_ISDIR((self._root / os.fsdecode(path)).lstat().st_mode)
        return False

    def _message(self, path: bytes) -> str:
        text = pause_message(self._root / os.fsdecode(path), "empty" if self._exists(path) else "missing")
        return f"{text}. To delete them, first remove the grants of that subdirectory"
