"""Pauses syncing in a subdirectory that is suddenly missing or empty, if a user has a grant for just that path.

On that user's leaves, the subdirectory is the whole synchronized directory. It therefore gets the same protection
against deleting all files that root_monitor.py gives the root directory.
"""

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
        self._bridge = bridge
        self._root = directory.root
        self._state_db = state_db
        self._ignore_rules = ignore_rules
        self._may_ask = not (bridge.is_read_only or bridge.is_on_leaf)
        names = (name for name, value in state_db.meta.items() if value and name.startswith(PAUSED))
        paths = (bytes.fromhex(name.removeprefix(PAUSED)) for name in names)
        self.paused = {path: self._message(path) for path in paths}

    def read(self) -> set[bytes]:
        """Return the subdirectories for which users have grants, or none if this process does not list users.

        Raises PeernodeError.
        """
        prefixes, after = set[bytes](), ""
        try:
            while self._may_ask and (
                users := self._bridge.node.call("user.list", after=after, limit=USERS_PER_PAGE)
            ):
                grants = (grant for user in users for grant in user["grants"])
                prefixes.update(
                    grant["prefix"] for grant in grants if grant["keyspace"] == self._bridge.keyspace
                )
                after = users[-1]["name"]
        except PeernodeError as error:
            if error.code not in ("not_allowed", "invalid"):
                raise
            self._may_ask = False
        return {prefix[:-1] for prefix in prefixes if prefix.endswith(b"/") and is_safe_path(prefix[:-1])}

    def refilled(self) -> set[bytes]:
        """Return the subdirectories that were paused for being empty, and have a file again."""
        return {subdirectory for subdirectory in self.paused if self._has_files(subdirectory)}

    def check(self, missing: Iterable[bytes], refilled: set[bytes]) -> set[bytes]:
        """Pause the granted subdirectories that the `missing` paths leave empty, and resume the `refilled` ones.

        Call it before the deletes are merged. Returns the subdirectories whose state has changed.
        """
        deleted = (path for path in missing if self._state_db.get(path).local.kind != ABSENT)
        parents = (
            {parent for path in deleted for parent in parents_of(path) if parent} if self._may_ask else set()
        )
        empty = (self.paused.keys() - refilled) | {
            parent for parent in parents if not self._has_files(parent)
        }
        granted = empty and empty & self.read()
        paused = {
            subdirectory
            for subdirectory in granted
            if subdirectory in self.paused or self._had_files(subdirectory)
        }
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
        trusted = (file for file in files if not self._state_db.get(file).distrust)
        return len(list(islice(trusted, at_least))) == at_least

    def _exists(self, path: bytes) -> bool:
        with suppress(OSError):
            return stat.S_ISDIR((self._root / os.fsdecode(path)).lstat().st_mode)
        return False

    def _message(self, path: bytes) -> str:
        text = pause_message(self._root / os.fsdecode(path), "empty" if self._exists(path) else "missing")
        return f"{text}. To delete them, first remove the grants of that subdirectory"
