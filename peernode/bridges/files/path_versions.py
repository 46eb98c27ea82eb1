"""The data model of `peernode files`: what is sent for a path, and which concurrent version wins.

This module does no I/O. Paths are bytes, relative to the synchronized directory, with `/` as the separator.
"""

import re
import stat
import time
from collections.abc import Callable, Container, Iterator
from enum import Enum, IntEnum, auto
from hashlib import blake2b
from itertools import count, zip_longest
from typing import Any, NamedTuple
from zlib import crc32

from ...client.blobs import REF_BYTES, BlobRef, split_value
from ...client.limits import KEY_BYTES_MAX
from ...limits import BRIDGED_BYTES_MAX
from ..versions import ItemVersion, StoredVersions, nearest_ancestors

ABSENT = ""
FILE = "file"
LINK = "link"
DIRECTORY = "folder"
MODE_BITS = {ABSENT: 0o777, FILE: 0o777, LINK: 0o777, DIRECTORY: 0o1777}
"""The bits of its mode that each kind of path has on every machine. Set-ID bits depend on local accounts."""
NAME_BYTES_MAX = 255
MODE_KEY = b"/mode"
"""The key that stores the mode of the directory itself. No path has this form."""
PATH_BYTES_MAX = KEY_BYTES_MAX - 200
"""The maximum path length. The margin lets the names of conflict copies fit in a key too."""
CONFLICT_SUFFIX = re.compile(rb"(\.conflict-[^./]+)+$")
OLD_COPY_REASON = (
    "it may be an old copy of a file whose delete was forgotten; touch it to send it, or remove it"
)

StatSignature = tuple[int, ...]
"""The stat fields that reveal a change to a path. Empty if the path does not exist."""


class LargeContent(bytes):
    """Stands for the content of a file that does not fit in a value. The bytes are the reference of its blob."""

    __slots__ = ()

    @property
    def reference(self) -> BlobRef:
        reference, _ = split_value(self)
        assert reference is not None
        return reference


class PathState(NamedTuple):
    """The type, content and metadata of a path. The `content` of a symbolic link is its target.

    In a delete, `modified_ns` holds the `fingerprint` of the deleted content, or 0 if that is unknown.
    """

    kind: str = ABSENT
    content: bytes = b""
    mode: int = 0
    user: str = ""
    group: str = ""
    modified_ns: int = 0

    @property
    def large_content(self) -> LargeContent | None:
        """The content if this is a large file, and otherwise None. Do not use it on a `summary`."""
        return self.content if isinstance(self.content, LargeContent) else None

    @property
    def large_size(self) -> int:
        """The size of a large file, or 0 for any other path. Use it on a `summary`, which keeps the reference."""
        return LargeContent(self.content).reference.size if len(self.content) == REF_BYTES else 0

    @property
    def size(self) -> int:
        """The length of the content in bytes. Do not use it on a `summary`."""
        return self.large_content.reference.size if self.large_content else len(self.content)

    @property
    def summary(self) -> PathState:
        """A compact copy for change detection, with the content hashed and the modification time cleared."""
        if self.large_content:
            return self._replace(content=bytes(self.content), modified_ns=0)
        return self._replace(
            content=self.content and blake2b(self.content, digest_size=16).digest(), modified_ns=0
        )

    @property
    def fingerprint(self) -> int:
        """A nonzero checksum of the path's kind and content. Use it on a `summary`."""
        return crc32(self.kind.encode() + self.content) + 1

    def has_same_content(self, other: PathState) -> bool:
        return (self.kind, self.content) == (other.kind, other.content)

    def with_owner_of(self, replaced: PathState) -> PathState:
        """Return this state with the user and the group of `replaced` where it names none, as a leaf's never does."""
        return self._replace(user=self.user or replaced.user, group=self.group or replaced.group)

    def is_like(self, other: PathState) -> bool:
        """Return whether the kind, content and mode are equal. Owners are left out: only root can set them."""
        return self.has_same_content(other) and self.mode == other.mode


class Distrust(IntEnum):
    """A reason why a local difference from the last synchronized version may not be a deliberate edit.

    The numeric values are persisted in the state database.
    """

    NONE = 0
    FOREIGN = 1
    """This machine is synchronizing for the first time, or the directory has moved to a different volume."""
    RESTORED = 2
    """The path is in a directory that was restored from a backup, or the synchronized directory was replaced."""
    INTERRUPTED = 3
    """The synchronized directory was temporarily empty, or the path was temporarily ignored."""
    ROLLBACK = 4
    """Only this file was replaced by an older one."""


class PathResolution(Enum):
    """How to treat a path that differs locally from its last synchronized version."""

    EDIT = auto()
    """An ordinary edit: the local content supersedes the last synchronized version."""
    BACKDATED_EDIT = auto()
    """An edit without a newer modification time.

    The local content wins, but since it may be very old, the replaced version is saved on this machine.
    """
    OVERRIDE = auto()
    """The local content wins, but the cluster's version is kept as a conflict copy."""
    OBSOLETE = auto()
    """The local content is stale, so the cluster's version wins."""


class PathRecord(NamedTuple):
    """The last synchronized state of one path, as stored in the bridge's state database.

    `version` is the version in the directory, with a `PathState.summary` as its body. `local` summarizes the actual
    file, whose owner may differ. `outgoing` and `incoming` are versions that were about to be sent or written to
    disk; they are recorded in advance for crash recovery. `incoming_context` is the context of `incoming`, and
    `outgoing_ms` the time at which `outgoing` was to be sent.
    """

    version: ItemVersion | None = None
    context: str = ""
    local: PathState = PathState()
    signature: StatSignature | None = ()
    outgoing: ItemVersion | None = None
    incoming: ItemVersion | None = None
    distrust: Distrust = Distrust.NONE
    incoming_context: str = ""
    outgoing_ms: int = 0

    @property
    def seen_changes(self) -> tuple[bytes, ...]:
        return (self.version.change, *self.version.past) if self.version else ()

    @property
    def expected(self) -> PathState:
        """The state that the recorded version describes, or an absent path if there is no version."""
        return body_of(self.version) if self.version else PathState()

    @property
    def is_leftover(self) -> bool:
        """Whether this is a directory that the cluster deleted, kept locally because it has ignored files."""
        return self.local.kind == DIRECTORY and self.version is not None and self.expected.kind == ABSENT

    @property
    def present_change(self) -> bytes:
        """The id of the version in the directory. It is empty if the path is missing or deleted."""
        return self.version.change if self.version and self.local.kind and not self.is_leftover else b""

    @property
    def has_local_change(self) -> bool:
        """Whether the path differs from its version, as it may in a receive-only directory."""
        return not self.local.is_like(self.expected) and not self.is_leftover

    def is_touched(self, signature: StatSignature) -> bool:
        """Return whether a user has set a new modification time on the unchanged file that now has `signature`.

        A copy with an earlier time is not counted, because it comes from a backup.
        """
        is_trusted = self.distrust in (Distrust.NONE, Distrust.ROLLBACK)
        if not (self.signature and is_trusted and self.local.kind == FILE):
            return False
        before_ns, after_ns = times_of(self.signature)[0], times_of(signature)[0]
        return after_ns > before_ns or (after_ns < before_ns and signature[1] == self.signature[1])

    @property
    def written_ns(self) -> int:
        """When the recorded version was written: its modification time, capped at its local arrival time.

        The cap guards against a writer whose clock is ahead.
        """
        return min(self._times_ns)

    @property
    def _times_ns(self) -> tuple[int, int]:
        """The modification time of the recorded version, and the time at which it appeared on this machine."""
        if self.signature and self.local.kind in (FILE, LINK):
            return times_of(self.signature)
        at_ns = self.version.at_ms * 10**6 if self.version else 0
        return at_ns, at_ns

    def is_newer_than(self, modified_ns: int, *, had_content: bool) -> bool:
        """Return whether the recorded version is newer than different content modified at `modified_ns`.

        `had_content` is true if the path had that content at some earlier time.
        """
        if not had_content and modified_ns % 10**9 == 0:
            modified_ns += 10**9 - 1  # tar rounds down to seconds
        limit_ns = self._times_ns[1] if had_content else self.written_ns
        return self.version is not None and modified_ns < limit_ns <= time.time_ns()

    def classify(self, summary: PathState, modified_ns: int, *, had_content: bool) -> PathResolution:
        """Decide whether a suspicious local difference is a real edit or stale content.

        Applies when `distrust` is set and the path's current `summary` differs from the recorded one. `had_content`
        is true if the path had this content at some earlier time.
        """
        is_same = summary.has_same_content(self.local)
        if self.distrust is Distrust.ROLLBACK:
            if summary.kind == ABSENT or is_same:
                return PathResolution.EDIT
            return PathResolution.OVERRIDE if had_content else PathResolution.BACKDATED_EDIT
        if is_same:
            is_old = modified_ns <= self.written_ns
        elif self.distrust is Distrust.RESTORED:  # a time that was rounded down counts as old
            is_old = modified_ns < self.written_ns
        else:
            is_old = self.is_newer_than(modified_ns, had_content=False)
        if self.distrust is Distrust.FOREIGN or summary.kind == ABSENT or had_content or is_old:
            return PathResolution.OBSOLETE
        if self.distrust is Distrust.RESTORED and not is_same:
            return PathResolution.OVERRIDE
        return PathResolution.EDIT

    def may_be_old_copy(
        self, signature: StatSignature, horizon_ms: int, to_cluster_ms: Callable[[int], int]
    ) -> bool:
        """Return whether a file with this record may be one whose delete, by `horizon_ms`, has been forgotten."""
        if self.version or not horizon_ms or not signature or stat.S_ISDIR(signature[0]):
            return False
        return to_cluster_ms(times_of(signature)[0] // 10**6) <= horizon_ms

    def unconfirmed_send_ms(self, on_disk: PathState, stored: StoredVersions) -> int:
        """Return when this file was being sent, if that send was interrupted and has left no trace, or else 0.

        The send may have succeeded, and may have been followed by a delete that the keyspace has forgotten.
        """
        outgoing = self.outgoing
        if not (outgoing and self.outgoing_ms and on_disk.kind in (FILE, LINK)):
            return 0
        has_no_trace = (
            on_disk.summary.has_same_content(body_of(outgoing))
            and outgoing.change not in stored.changes
            and (stored.is_forgotten or stored.changes.isdisjoint(outgoing.past))
        )
        return max(self.outgoing_ms, on_disk.modified_ns // 10**6) if has_no_trace else 0

    def body_to_send(self, on_disk: PathState) -> PathState:
        """Return the state to publish for a path that now contains `on_disk`.

        The mode and owner keep the values received from the cluster, unless they were changed locally.
        """
        if on_disk.kind == ABSENT != self.local.kind:
            return PathState(modified_ns=self.local.fingerprint)
        if self.version is None or on_disk.kind != self.local.kind or self.is_leftover:
            return on_disk
        received, local = body_of(self.version), self.local
        return on_disk._replace(
            mode=received.mode if on_disk.mode == local.mode else on_disk.mode,
            user=received.user if on_disk.user == local.user else on_disk.user,
            group=received.group if on_disk.group == local.group else on_disk.group,
        )

    def recovered(self, summary: PathState, stored: StoredVersions) -> PathRecord:
        """Return this record, updated for a send or disk write that may have been interrupted.

        The `outgoing` version took effect if `stored` includes it. The `incoming` version took effect if the path's
        current `summary` has its content.
        """
        outgoing, incoming = self.outgoing, self.incoming
        if outgoing and outgoing.change in stored.changes:
            return PathRecord(outgoing, self.context, body_of(outgoing), None)
        if (
            incoming
            and body_of(incoming).has_same_content(summary)
            and not self.local.has_same_content(summary)
        ):
            context = self.incoming_context or self.context
            return PathRecord(incoming._replace(body=summary), context, summary, None)
        return self._replace(outgoing=None, incoming=None, incoming_context="", outgoing_ms=0)


def times_of(signature: StatSignature) -> tuple[int, int]:
    """Return the modification time and inode change time from the stat signature of a file or link."""
    return signature[-2], signature[-1]


def size_of(signature: StatSignature) -> int:
    """Return the size in bytes from the stat signature of a file or link."""
    return signature[-3]


def is_large_file(signature: StatSignature) -> bool:
    """Return whether a stat signature is that of a regular file that does not fit in a value."""
    return bool(signature) and stat.S_ISREG(signature[0]) and size_of(signature) > BRIDGED_BYTES_MAX


def body_of(version: ItemVersion) -> PathState:
    return PathState(*version.body)


def summarized(version: ItemVersion) -> ItemVersion:
    """Return `version` with its body reduced to a summary, in which the content is hashed."""
    return version._replace(body=body_of(version).summary)


def is_valid_body(body: Any) -> bool:
    match body:
        case (str(kind), bytes(), int(mode), str(), str(), int(modified_ns)):
            return kind in MODE_BITS and 0 <= mode <= MODE_BITS[kind] and abs(modified_ns) < 1 << 63
    return False


def resolve_siblings(stored: StoredVersions) -> tuple[ItemVersion, list[ItemVersion]]:
    """Return the version that wins a conflict, and the versions to save as conflict copies.

    The winner's `past` also lists the other versions and their ancestors. A version that was deleted or overwritten
    is then still known to be obsolete when the version that replaced it loses a conflict.
    """
    current = [version for version in stored.unreplaced if not is_deleted_copy(version, stored.unreplaced)]
    winner, *others = sorted(current, key=rank, reverse=True) or [break_cycle(stored.versions)]
    by_content = {
        body_of(version)[:2]: version
        for version in (*others, winner)
        if body_of(version).kind in (FILE, LINK)
    }
    losers = sorted((version for version in stored.versions if version.change != winner.change), key=rank)
    generations = zip_longest(winner.past, *(version.past for version in losers), fillvalue=b"")
    ancestors = (change for generation in generations for change in generation if change != winner.change)
    past = nearest_ancestors(sorted(version.change for version in losers), ancestors)
    resolved = winner._replace(past=past).with_merged_history(stored.versions)
    if winner.date_ms and not losers:  # bridges of all releases must resolve a conflict to the same value
        resolved = resolved.with_date(winner.date_ms)
    return resolved, [version for version in by_content.values() if version is not winner]


def is_deleted_copy(version: ItemVersion, siblings: list[ItemVersion]) -> bool:
    """Return whether `version` has no ancestors and contains exactly what a sibling has deleted.

    This happens when a new machine sends its copy of a file before it receives the delete.
    """
    deleted = {body_of(sibling).modified_ns for sibling in siblings if body_of(sibling).kind == ABSENT}
    if not deleted or nearest_ancestors(version.past) or body_of(version).kind not in (FILE, LINK):
        return False
    return body_of(version).summary.fingerprint in deleted


def rank(version: ItemVersion) -> tuple[bool, bool, int, bytes, tuple[bytes, ...], int, bool]:
    """Return the sort key of concurrent versions; the highest wins.

    An edit wins against a delete, a directory against a file, and otherwise the later version wins. Two versions have
    the same id only if one is a `touch` of the other, or its copy without an owner. That copy wins, because a leaf
    cannot store a version with an owner.
    """
    kind, _, _, user, group, modified_ns = body_of(version)
    return (
        kind != ABSENT,
        kind == DIRECTORY,
        version.at_ms,
        version.change,
        version.past,
        modified_ns,
        not (user or group),
    )


def break_cycle(versions: tuple[ItemVersion, ...]) -> ItemVersion:
    """Choose among versions that all list one another as obsolete, because bridges resolved a conflict differently.

    Each of them was replaced by a user or saved as a conflict copy, so no choice loses data. A version can list one
    of lower rank merely because it won against it. It lists one of higher rank only if that one was obsolete.
    """
    obsolete: set[bytes] = set()
    for version in sorted(versions, key=rank):
        if version.change not in obsolete:
            winner = version
        obsolete.update(version.past)
    return winner


def conflict_paths(path: bytes, node: str) -> Iterator[bytes]:
    """Yield candidate paths for a conflict copy: `NAME.conflict-NODE`, `NAME.conflict-NODE-2`, and so on."""
    directory, slash, name = path.rpartition(b"/")
    machine = re.sub(r"[^\w-]", "_", node)[:30].encode()
    for number in count(1):
        suffix = b".conflict-%b%b" % (machine, b"-%d" % number if number > 1 else b"")
        yield directory + slash + name[: NAME_BYTES_MAX - len(suffix)] + suffix


def parents_of(path: bytes) -> Iterator[bytes]:
    """Yield the directories that contain a path, from the nearest up to the empty path."""
    while path:
        path = path.rpartition(b"/")[0]
        yield path


def is_within(path: bytes, directories: Container[bytes]) -> bool:
    """Whether a path is one of these directories, or lies below one."""
    return path in directories or any(parent in directories for parent in parents_of(path))


def display_path(path: bytes) -> str:
    """Return a path as text of limited length, for a message or a report."""
    return path[-200:].decode(errors="backslashreplace")


def is_safe_path(path: bytes) -> bool:
    """Return whether a key is a normalized relative path, which cannot escape the directory."""
    return b"\0" not in path and not {b"", b".", b".."}.intersection(path.split(b"/"))


def may_escape(path: bytes, target: bytes) -> bool:
    """Return whether a symbolic link at `path` to `target` might lead outside the synchronized directory.

    `..` is accepted only at the start of the target. After a component that may itself be a link, it could lead
    anywhere.
    """
    parts = [part for part in target.split(b"/") if part not in (b"", b".")]
    up = parts.count(b"..")
    return target[:1] in (b"", b"/") or b"\0" in target or up > path.count(b"/") or b".." in parts[up:]
