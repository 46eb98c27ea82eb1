"""What `sql keep --send-only` (a sender) remembers of its own writes, and where it keeps that.

The state is synced before each write. A record that it does not list was therefore written by another sender, by a
clone of this machine, or by this machine before its disk was restored from an old copy.

A sender has a directory in the peernode home, and creates nothing next to its database. If a state file is there
already (the *sidecar*, such as `app.db-peernode` for `app.db`), as after `sql recover --take-over`, the state stays
in that file.
"""

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import count
from pathlib import Path

from ....limits import SENT_VERSIONS_SAVED_MAX, WRITER_TERMS_KEPT
from ....migrations.sender_state import current_ending, current_fields
from ....system.atomic_files import replace_file, sync_directory
from ....system.daemon_registry import make_directories
from ....system.descriptors import sync_file
from ...database_lock import sender_directory
from ..passive.file_mark import FileMark
from .page_checksums import FileHead
from .preconditions import sidecar_path
from .raw_file_writer import saved_copy_path
from .sent_format import FENCE_CEILING, FENCE_LIMIT, RANDOM_BITS, TERM_SHIFT
from .wal import write_all

SECTOR_BYTES = 512
SAVED_NAME_CHARS_MAX = 50
TEMPORARY_PREFIX = ".temporary-"
NOTICES_MAX = 8
"""The most reports of past losses that wait for the daemon. The oldest is dropped first."""
TAKEOVERS_LEFT_MIN = 256
"""How many further takeovers must remain possible. Near the highest fencing token, a takeover skips fewer tokens."""


class Worth(IntEnum):
    """How much a saved version matters. When their number is at its limit, none displaces one of a higher worth."""

    SPARE = 0
    """The file that has replaced it seems to lack no row."""
    REPLACED = 1
    REPORTED = 2
    """The operator has been told about it."""

    @classmethod
    def of(cls, saved: Path) -> Worth:
        """Return the worth that ends the name of a saved version."""
        endings = {"spare": cls.SPARE, "reported": cls.REPORTED}
        return endings.get(current_ending(saved.name.rpartition("-")[2]), cls.REPLACED)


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
    """The file's identity and counters when it was last sent or judged."""
    is_refused: bool = False
    """Whether the file with the identity in `mark` has gone back. Later writes to it must not hide that."""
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

    def add_edition(self, random_bits: int, stored: set[int]) -> int:
        """Return the fencing token for a new full copy of the file and the log that follows it.

        Of the earlier tokens, this sender remembers only the latest `WRITER_TERMS_KEPT`, and those in `stored`, which
        the keyspace still has.
        """
        fence = (max([self.floor, *self.sent]) >> RANDOM_BITS) + 1 << RANDOM_BITS | random_bits
        kept = stored.union(sorted(self.sent)[-WRITER_TERMS_KEPT:])
        self.sent = {fence: records for fence, records in self.sent.items() if fence in kept} | {fence: 0}
        self.seen = {fence: records for fence, records in self.seen.items() if fence in stored}
        return fence


class SenderFiles:
    """The files that `sql keep --send-only` keeps for `database`: its state, saved versions and temporary files.

    `database` is a resolved path.
    """

    def __init__(self, database: Path) -> None:
        self._database, self._sidecar = database, sidecar_path(database)
        self.directory = sender_directory(database)
        self._state_path, self.notices_path = self.directory / "state", self.directory / "notices"
        self.former_record = self.directory / "inodes"
        """The list of the database's current and replaced inodes that may still be in use."""
        self._mark_path = self.directory / "mark"
        """A second copy of a state that is next to the database, because that file has no mark."""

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
        if beside and (marked := _read_state(self._mark_path)) and marked.sent == beside.sent:
            beside.mark = marked.mark
        if state := _latest(*(state for state in states if state and state.of == owner)):
            return state
        for directory in self.directory.parent.glob(f"*{self.directory.suffix}"):
            if (state := _read_state(directory / "state")) and state.of == owner:
                old = (directory / "database").resolve()
                if old == self._database or not os.access(old, os.F_OK):
                    kept = *directory.glob("*.lost-*"), *directory.glob("previous*"), directory / "state"
                    for path in kept:
                        path.rename(self.directory / path.name)
                    return state
        return None

    def forget(self) -> None:
        """Delete the sender's state in the peernode home, because the database now has another role or history."""
        if os.access(self._state_path, os.F_OK):  # a copy's user may have no usable home
            self._state_path.unlink()

    def save(self, state: SenderState) -> None:
        """Store the state durably. Raises OSError."""
        if has_sidecar := self.has_sidecar:
            write_sidecar(self._database, state)
        self.create_directory()
        _write_state(self._mark_path if has_sidecar else self._state_path, _fields_of(state))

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

        Each is in the sender's directory, or next to the database.
        """
        places = self.directory, self._database.parent
        return [
            path for name in state.saved_names for place in places if os.access(path := place / name, os.F_OK)
        ]

    def notices(self) -> list[str]:
        """Return the reports of past losses that the daemon has not taken yet."""
        with suppress(FileNotFoundError, ValueError):
            return list(json.loads(self.notices_path.read_bytes()))
        return []

    def add_notice(self, problem: str) -> None:
        with replace_file(self.notices_path, self.notices_path.with_suffix(".new")) as file:
            file.write(json.dumps([*self.notices(), problem][-NOTICES_MAX:]).encode())
        sync_directory(self.directory)

    def has_place(self, state: SenderState, worth: Worth = Worth.REPORTED) -> bool:
        """Return whether a version of this worth can be saved. None displaces one that has been reported."""
        saved = self.saved_paths(state)
        return len(saved) < SENT_VERSIONS_SAVED_MAX or min(map(Worth.of, saved)) <= min(worth, Worth.REPLACED)

    def add_saved(self, state: SenderState, version: Path, worth: Worth) -> Path:
        """Rename the temporary copy of a replaced version to its permanent name, and return that.

        If `SENT_VERSIONS_SAVED_MAX` exist already, the latest of those with the least worth is deleted.
        """
        earlier = self.saved_paths(state)
        if len(earlier) >= SENT_VERSIONS_SAVED_MAX:
            spare = min(reversed(earlier), key=Worth.of)
            if os.access(spare.parent, os.W_OK):
                spare.unlink()
                earlier.remove(spare)
        dated = saved_copy_path(self.directory / self._database.name[-SAVED_NAME_CHARS_MAX:])
        names = (Path(f"{dated}-{number}-{worth.name.lower()}") for number in count(1))
        path = next(name for name in names if not name.exists())
        version.rename(path)
        sync_directory(self.directory)
        state.saved_names = [saved.name for saved in (*earlier, path)]
        return path


def write_sidecar(database: Path, state: SenderState) -> None:
    """Store the state of `sql keep --send-only` next to the database, in a file with the suffix `-peernode`.

    The mark is left out. Raises OSError.
    """
    fields = {name: value for name, value in _fields_of(state).items() if name != "mark"}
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
    return max(
        found,
        key=lambda state: (state.floor % FENCE_LIMIT, max(state.sent.items(), default=())),
        default=None,
    )


def _last_write(state: SenderState) -> str:
    return str(max(state.sent.items(), default=None))


def _fields_of(state: SenderState) -> dict[str, object]:
    """Return a sender's state in its stored form.

    Two fields are stored inside `sent`: `term_start` under the key 0, and `seen` under negated fencing tokens. The
    mark has nine elements, of which the fifth is derived, the seventh is 0 and the ninth is empty.
    """
    extras = {-fence: records for fence, records in state.seen.items()}
    extras |= {0: state.term_start} if state.term_start else {}
    fields = {name: value for name, value in vars(state).items() if name not in ("seen", "term_start")}
    if mark := state.mark:
        fields["mark"] = [*mark[:4], mark.counter, mark.schema, 0, mark.pages, ""]
    return fields | {"sent": extras | state.sent}


def _read_state(path: Path) -> SenderState | None:
    if not os.access(path, os.F_OK):  # its name may also be too long to exist
        return None
    with suppress(FileNotFoundError, ValueError, TypeError, AttributeError, IndexError):
        fields = current_fields(json.loads(path.read_bytes()))
        if mark := fields.get("mark"):
            fields["mark"] = FileMark._make([*mark[:4], mark[5], mark[7]])
        state = SenderState(**fields)
        counts = {int(fence): int(records) for fence, records in state.sent.items()}
        state.sent = {fence: records for fence, records in counts.items() if fence > 0}
        state.seen = {-fence: records for fence, records in counts.items() if fence < 0}
        state.term_start = counts.get(0, 0)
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
        differing = [sector for sector in sectors if saved[sector] != content[sector]]
        if len(saved) == len(content) and len(differing) <= 1:
            for sector in differing:
                write_all(file.fileno(), content[sector], sector.start)
            sync_file(file.fileno())
            return
    with replace_file(path, Path(f"{path}.new"), mode=0o666) as file:
        os.fchmod(file.fileno(), 0o644)  # the sender of a recovered file may be another user
        file.write(content)
    sync_directory(path.parent)
