"""What `sql keep --send-only` (a sender) remembers of its own writes, and where it keeps that.

The state is synced before each write. A record that it does not list was therefore written by another sender, by a
clone of this machine, or by this machine before its disk was restored from an old copy.

A sender has a directory in the peernode home, and creates nothing next to its database. If a state file is there
already (the *sidecar*, such as `app.db-peernode` for `app.db`), from version 0.5 or from `sql recover --take-over`,
the state stays in that file, in the format of 0.5.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from ....limits import SENT_VERSIONS_SAVED_MAX, WRITER_TERMS_KEPT
from ....system.atomic_files import replace_file, sync_directory
from ....system.daemon_registry import make_directories
from ...database_lock import sender_directory
from ...sqlite_sharing import saved_copy_path
from ..passive.file_mark import FileMark
from .page_checksums import FileHead
from .preconditions import sidecar_path
from .sent_format import FENCE_CEILING, FENCE_LIMIT, RANDOM_BITS, TERM_SHIFT
from .wal import write_all

SECTOR_BYTES = 512
SAVED_NAME_CHARS_MAX = 50
TEMPORARY_PREFIX = ".temporary-"
LARGER_SUFFIX = "-larger"
"""The file name suffix for a replaced database version that was saved only because it was larger.

Nothing else suggested that it was newer than the file that replaced it.
"""
NOTICE_S = 86_400
"""How long the operator is warned about a replaced database version that may have been newer than the sent file.

This applies to a version that could not be saved, or was saved only because it was larger (`LARGER_SUFFIX`).
"""
TAKEOVERS_LEFT_MIN = 256
"""How many further takeovers must remain possible. Near the highest fencing token, a takeover skips fewer tokens."""


@dataclass
class SenderState:
    """What `sql keep --send-only` remembers across restarts. `of` names its cluster and keyspace."""

    of: str
    term: int
    """The high bits of this sender's fencing tokens, which each takeover raises.

    Versions with lower ones are obsolete.
    """
    sent: dict[int, int]
    """For each fencing token that this sender has used, how many log records it may have written under it."""
    mark: FileMark | None = None
    """The file's identity and counters when it was last sent.

    They are not stored if the sender's state file is next to the database. Such a state file is itself restored along
    with its database.
    """
    was_missing: bool = False
    """Whether the file has been missing since it was last sent, as on a volume that is mounted late.

    This flag is not stored if the sender's state file is next to the database.
    """
    is_refused: bool = False
    """Whether sending was refused because the file was empty, or older than the cluster's version.

    The flag is stored so that later writes to the file cannot hide the problem.
    """
    saved_total: int | None = None
    """The checksum of the last version from the cluster that was saved as a local file."""
    saved_names: list[str] = field(default_factory=list)
    term_start: int = 0
    """The offset of this sender's first fencing token within `term`. It is 0 unless the terms are used up."""
    seen: dict[int, int] = field(default_factory=dict)
    """For each fencing token of a replaced sender, how many of its log records were recovered or saved."""

    @property
    def floor(self) -> int:
        """The fencing token below which all stored versions belong to senders that this one has replaced."""
        return (self.term << TERM_SHIFT) + self.term_start

    def begin_term(self, fence: int) -> None:
        """Record a takeover from all senders with fencing tokens up to `fence`, by raising `floor` above it.

        `floor` becomes `FENCE_LIMIT` if too few tokens are left.
        """
        floor = min(
            (fence >> TERM_SHIFT) + 1 << TERM_SHIFT, fence + (FENCE_LIMIT - fence) // TAKEOVERS_LEFT_MIN
        )
        self.term, self.term_start = divmod(floor if fence < FENCE_CEILING else FENCE_LIMIT, 1 << TERM_SHIFT)

    def has_seen(self, fence: int, records: int) -> bool:
        """Return whether this sender has written, recovered or saved the first `records` records of a log.

        `fence` is the fencing token of that log.
        """
        return records <= max(self.sent.get(fence, -1), self.seen.get(fence, -1))

    def may_replace(self, fence: int, records: int) -> bool:
        """Return whether a log with this fencing token and length is this sender's, or was taken over by it."""
        return fence < self.floor or records <= self.sent.get(fence, -1)

    def has_forgotten(self, fence: int) -> bool:
        """Return whether a fencing token is so old that this sender would not remember having used it."""
        remembered = sorted(self.sent)[-WRITER_TERMS_KEPT:]
        return fence not in self.sent and len(remembered) == WRITER_TERMS_KEPT and fence < remembered[0]

    def owns(self, fence: int) -> bool:
        return fence in self.sent and fence >= self.floor

    def add_epoch(self, random_bits: int, stored: set[int]) -> int:
        """Return the fencing token for a new full copy of the file and the log that follows it.

        Of the earlier tokens, this sender remembers only the latest `WRITER_TERMS_KEPT`, and those in `stored`, which
        the keyspace still has.
        """
        fence = (max([self.floor, *self.sent]) >> RANDOM_BITS) + 1 << RANDOM_BITS | random_bits
        kept = stored.union(sorted(self.sent)[-WRITER_TERMS_KEPT:])
        self.sent = {it: records for it, records in self.sent.items() if it in kept} | {fence: 0}
        self.seen = {it: records for it, records in self.seen.items() if it in stored}
        return fence


class SenderFiles:
    """The files that `sql keep --send-only` keeps for `database`: its state, saved versions and temporary files.

    `database` is a resolved path.
    """

    def __init__(self, database: Path) -> None:
        self._database, self._sidecar = database, sidecar_path(database)
        self.directory = sender_directory(database)
        self._state_path = self.directory / "state"

    @property
    def has_sidecar(self) -> bool:
        """Whether the sender's state is kept next to the database, as `app.db-peernode` for `app.db`."""
        return os.access(self._sidecar, os.W_OK) and os.access(self._sidecar.parent, os.W_OK)

    def create_directory(self) -> None:
        """Create the sender's directory, with a link that tells which database it belongs to. Raises OSError."""
        if not (link := self.directory / "database").is_symlink():
            make_directories(self.directory)
            link.symlink_to(self._database)
            sync_directory(self.directory.parent)

    def remove_temporaries(self) -> None:
        """Delete the temporary files that a killed sender has left."""
        for path in self.directory.glob(f"{TEMPORARY_PREFIX}*"):
            path.unlink()

    def temporary(self, name: str) -> Path:
        return self.directory / f"{TEMPORARY_PREFIX}{name}"

    def load(self) -> SenderState | None:
        """Return what the sender of this database has stored about itself, or None if the database was never sent."""
        return _latest(_read_state(self._state_path), _read_state(self._sidecar))

    def load_for(self, owner: str) -> SenderState | None:
        """Return the sender's state for `owner`, a cluster and keyspace, even if the database has been moved here.

        The state of a recovered file that has not been sent yet is accepted for any cluster, because each leaf has a
        cluster id of its own.
        """
        states = _read_state(self._state_path), (beside := _read_state(self._sidecar))
        if beside and not beside.sent and beside.of.partition(" ")[2] == owner.partition(" ")[2]:
            beside.of = owner
        if state := _latest(*(it for it in states if it and it.of == owner)):
            return state
        for directory in self.directory.parent.glob(f"*{self.directory.suffix}"):
            if (state := _read_state(directory / "state")) and state.of == owner:
                old = (directory / "database").resolve()
                if old == self._database or not os.access(old, os.F_OK):
                    for path in (*directory.glob("*.lost-*"), directory / "state"):
                        path.rename(self.directory / path.name)
                    return state
        return None

    def forget(self) -> None:
        """Delete the sender's state in the peernode home, because the database now has another role or history."""
        if os.access(self._state_path, os.F_OK):  # a copy's user may have no usable home
            self._state_path.unlink()

    def save(self, state: SenderState) -> None:
        """Store the state durably. Raises OSError."""
        if self.has_sidecar:
            write_sidecar(self._database, state)
        else:
            self.create_directory()
            _write_state(self._state_path, _fields_of(state))

    def pass_on_series(self, state: SenderState, series: str) -> None:
        """Record a clean exit, so that the next process may reuse this one's keys, which derive from the id `series`.

        Without this record, the next process merely uses new keys.
        """
        with suppress(OSError):
            (self.directory / "series").write_text(f"{_last_write(state)}\n{series}")

    def series_of(self, state: SenderState) -> str | None:
        """Return the id from which the previous sender process derived its keys, or None if they are unsafe to reuse.

        They are unsafe if that process has crashed, or if this disk was copied while it ran.
        """
        with suppress(OSError, ValueError):
            last_write, series = (self.directory / "series").read_text().splitlines()
            return series if last_write == _last_write(state) else None
        return None

    def share_series(self, series: str, daemon_run: str) -> str:
        """Return the id from which this process derives its keys, and record it for later processes.

        If the daemon has not restarted since an earlier sender process recorded its id, that id is returned, and
        otherwise `series`. The earlier process may have crashed, but the daemon still has all of its rows, so this
        disk was not restored from an old copy.
        """
        path = self.directory / "run"
        with suppress(OSError, ValueError):
            run, earlier = path.read_text().splitlines()
            if run == daemon_run:
                return earlier
        with suppress(OSError):
            path.write_text(f"{daemon_run}\n{series}")
        return series

    def saved_paths(self, state: SenderState) -> list[Path]:
        """Return the paths of the replaced database versions that this sender has saved, and that still exist.

        Version 0.5 saved them next to the database.
        """
        places = self.directory, self._database.parent
        return [path for name in state.saved_names for it in places if os.access(path := it / name, os.F_OK)]

    def reported_paths(self, state: SenderState) -> list[Path]:
        """Return the saved copies of replaced versions about which the operator is still warned."""
        return [it for it in self.saved_paths(state) if not it.name.endswith(LARGER_SUFFIX) or _is_recent(it)]

    @property
    def has_unsaved(self) -> bool:
        """Whether, in the last `NOTICE_S`, the sender has replaced a possibly newer version without saving it."""
        return _is_recent(self.directory / "unsaved")

    def note_unsaved(self) -> None:
        (self.directory / "unsaved").touch()

    @property
    def former_record(self) -> Path:
        """The path of the file that lists the database's current and replaced inodes that may still be in use."""
        return self.directory / "inodes"

    @property
    def previous_path(self) -> Path:
        """The path at which the last replaced version is saved, in case the sent file does not derive from it."""
        return self.directory / "previous.db"

    def has_place(self, state: SenderState) -> bool:
        """Return whether one more replaced version can be saved without deleting an important one.

        A version that was saved only because it was larger than its successor is not important.
        """
        return (
            sum(not it.name.endswith(LARGER_SUFFIX) for it in self.saved_paths(state))
            < SENT_VERSIONS_SAVED_MAX
        )

    def add_saved(self, state: SenderState, version: Path, *, is_larger: bool) -> Path:
        """Rename the temporary copy of a replaced version to its permanent name, and return that.

        If `SENT_VERSIONS_SAVED_MAX` exist already, the least important one is deleted, to spare the disk: one that is
        no longer reported, or else one that was saved only for being larger than its successor, or else the latest.
        """
        earlier, reported = self.saved_paths(state), self.reported_paths(state)
        if len(earlier) >= SENT_VERSIONS_SAVED_MAX:
            spare = min(
                reversed(earlier), key=lambda it: (it in reported, not it.name.endswith(LARGER_SUFFIX))
            )
            if os.access(spare.parent, os.W_OK):
                spare.unlink()
                earlier.remove(spare)
        path = saved_copy_path(self.directory / self._database.name[-SAVED_NAME_CHARS_MAX:])
        if is_larger:
            names = (Path(f"{path}-{it}{LARGER_SUFFIX}") for it in count(1))
            path = next(it for it in names if not it.exists())
        version.rename(path)
        sync_directory(self.directory)
        state.saved_names = [it.name for it in (*earlier, path)]
        return path


def write_sidecar(database: Path, state: SenderState) -> None:
    """Store the state of `sql keep --send-only` next to the database, in a file with the suffix `-peernode`.

    The fields that version 0.5 rejects are left out. Raises OSError.
    """
    fields = {name: it for name, it in _fields_of(state).items() if name not in ("mark", "was_missing")}
    _write_state(sidecar_path(database), fields)


def successor_state(cluster_id: str, keyspace: str, head: FileHead, fence: int = 0) -> SenderState:
    """Return the sender state with which a database recovered from the version `head` takes over from its old sender.

    `fence` is the highest fencing token in the keyspace, which may belong to a restart or to an unfinished upload.
    """
    state = SenderState(f"{cluster_id} {keyspace}", 0, {}, saved_total=head.total)
    state.begin_term(max(fence, head.fence))
    return state


def _latest(*states: SenderState | None) -> SenderState | None:
    found = filter(None, states)
    return max(found, key=lambda it: (it.floor % FENCE_LIMIT, max(it.sent.items(), default=())), default=None)


def _last_write(state: SenderState) -> str:
    return str(max(state.sent.items(), default=None))


def _is_recent(path: Path) -> bool:
    with suppress(FileNotFoundError):
        return abs(time.time() - path.stat().st_mtime) < NOTICE_S
    return False


def _fields_of(state: SenderState) -> dict[str, object]:
    """Return a sender's state in its stored form.

    Version 0.5 rejects unknown fields, so two newer ones are stored inside `sent`: `term_start` under the key 0, and
    `seen` under negated fencing tokens.
    """
    extras = {-fence: records for fence, records in state.seen.items()}
    extras |= {0: state.term_start} if state.term_start else {}
    fields = {name: it for name, it in vars(state).items() if name not in ("seen", "term_start")}
    return fields | {"sent": extras | state.sent}


def _read_state(path: Path) -> SenderState | None:
    if not os.access(path, os.F_OK):  # its name may also be too long to exist
        return None
    with suppress(FileNotFoundError, ValueError, TypeError, AttributeError):
        state = SenderState(**json.loads(path.read_bytes()))
        counts = {int(fence): int(records) for fence, records in state.sent.items()}
        state.sent = {fence: records for fence, records in counts.items() if fence > 0}
        state.seen = {-fence: records for fence, records in counts.items() if fence < 0}
        state.term_start = counts.get(0, 0)
        state.mark = FileMark(*state.mark) if state.mark else None
        return state
    return None


def _write_state(path: Path, fields: dict[str, object]) -> None:
    """Write the sender's state `fields` to `path` as JSON, atomically and durably.

    Usually only one disk sector changes. It is then overwritten in place, which takes one sync instead of the two
    that replacing the file needs.
    """
    content = json.dumps(fields).encode()
    content += b" " * (-len(content) % SECTOR_BYTES)
    with suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
        saved = file.readall()
        sectors = (slice(at, at + SECTOR_BYTES) for at in range(0, len(content), SECTOR_BYTES))
        differing = [it for it in sectors if saved[it] != content[it]]
        if len(saved) == len(content) and len(differing) <= 1:
            for sector in differing:
                write_all(file.fileno(), content[sector], sector.start)
            os.fsync(file.fileno())
            return
    with replace_file(path, Path(f"{path}.new"), mode=0o666) as file:
        os.fchmod(file.fileno(), 0o644)  # the sender of a recovered file may be another user
        file.write(content)
    sync_directory(path.parent)
