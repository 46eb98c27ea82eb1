"""Pauses the bridge while its directory is missing, unreadable or suddenly empty.

An unmounted volume is then more likely than a deliberate delete.
"""

import os
from collections.abc import Callable

from ....bridge_reports import REPORTS_KEYSPACE
from ...main_loop import Bridge
from ..disk.directory_io import SyncedDirectory
from ..ignore.rules import IgnoreRules
from ..path_versions import Distrust
from ..state_db import StateDb
from .missing_files import has_lost_all_files, pause_message
from .mount_monitor import VolumeMonitor, birth_time_ns


def refill_key(keyspace: str) -> str:
    """Return the key in the keyspace `bridges` by which `files recover` asks emptied directories to fill again."""
    return f"refill/{keyspace}"


class RootMonitor:
    """Checks the root of a synchronized directory. `pause_reason` is empty while it is usable.

    `is_emptied` means that it is paused, although it is the same directory as before. `on_return` is called when
    it is usable again after being emptied or replaced, with the reason to distrust its paths.
    """

    def __init__(
        self,
        bridge: Bridge,
        directory: SyncedDirectory,
        state_db: StateDb,
        volumes: VolumeMonitor,
        ignore_rules: IgnoreRules,
        on_return: Callable[[Distrust], None],
    ) -> None:
        self._bridge = bridge
        self._directory = directory
        self._state_db = state_db
        self._volumes = volumes
        self._ignore_rules, self._on_return = ignore_rules, on_return
        self.pause_reason, self.is_emptied = "", False
        self._is_refilling = False

    def check(self) -> bool:
        """Return whether the root directory is usable: present, readable and not suddenly empty."""
        state_db = self._state_db
        root = self._directory.root
        self.is_emptied = False
        try:
            identity = {"inode": root.stat().st_ino % (1 << 63), "born_ns": birth_time_ns(os.fsencode(root))}
            volume = self._volumes.root_volume_id()
            os.scandir(root).close()
        except FileNotFoundError, NotADirectoryError:
            state_db.set_meta("inode", -1)
            self.pause_reason = pause_message(root, "missing")
            return False
        except OSError as error:
            self.pause_reason = (
                f"{root} cannot be read ({error.strerror}): nothing is synchronized until it can be"
            )
            return False
        is_replaced = any(state_db.meta.get(name, value) != value for name, value in identity.items())
        was_empty = state_db.meta.get("was_empty")
        at_least = 1 if is_replaced or was_empty else 2
        if not has_lost_all_files(self._directory, state_db, self._ignore_rules, at_least=at_least):
            self._is_refilling = False
        elif is_replaced or not self._is_refilling:
            state_db.set_meta("was_empty", True)
            self.pause_reason = pause_message(root, "empty")
            self.is_emptied = not is_replaced
            was_empty = True
            self._is_refilling = self.is_emptied and self._is_asked_to_refill()
            if not self._is_refilling:
                return False
        if is_replaced or was_empty:
            distrust = Distrust.RESTORED if state_db.meta.get("volume") == volume else Distrust.FOREIGN
            self._on_return(distrust if is_replaced else Distrust.INTERRUPTED)
            self._bridge.log(
                f"{root} was {'replaced' if is_replaced else 'emptied'}: missing files are restored from the "
                "cluster, and old files do not replace newer ones"
            )
        for name, value in (identity | {"volume": volume, "was_empty": False}).items():
            state_db.set_meta(name, value)
        self.pause_reason, self.is_emptied = "", False
        return True

    def _is_asked_to_refill(self) -> bool:
        key = refill_key(self._bridge.keyspace)
        return self._bridge.may_report and self._bridge.node.get(key, keyspace=REPORTS_KEYSPACE) is not None
