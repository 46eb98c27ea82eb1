"""Reports a `files` or `sql` command that makes no progress, so that it cannot appear busy for ever."""

from collections.abc import Callable, Collection

from ..bridge_reports import Report

STALL_S = 300.0
"""How long a `files` or `sql` command may make no progress before that is a problem.

This outlasts a retry on a poor link.
"""
LOCAL_CHANGE_S = 60.0
"""How long a leaf's directory may have local changes that it will never send, before that is reported.

These are all changes in a receive-only directory, and changes to the members' ignore files. The delay keeps an
editor's temporary file from being reported.
"""
STALLED = f"for more than {STALL_S / 60:g} min"
SEE_SYNC = "see: peernode sync status"


class Unchanged:
    """Measures how long a value has stayed the same."""

    def __init__(self) -> None:
        self._value: object = None
        self._since_s = 0.0

    def duration_s(self, value: object, now_s: float) -> float:
        """Record the current value, and return for how long it has been the same. A false value always lasts 0 s."""
        if not value or value != self._value:
            self._value, self._since_s = value, now_s
        return now_s - self._since_s


class StallMonitor:
    """Detects from its status reports that a `files` or `sql` command is stuck.

    `kind` is "files", "keep" or "sync".
    """

    def __init__(self, kind: str) -> None:
        self._kind, self._work = kind, Unchanged()

    def problem(self, report: Report, now_s: float, *, is_on_leaf: bool) -> str:
        if self._kind == "files":  # the `files status` of a member does not show a leaf's changes
            paths = report.get("local_changes") if is_on_leaf else None
            if self._work.duration_s(bool(paths), now_s) > LOCAL_CHANGE_S and paths:
                return (
                    f"{paths[0]} was changed only here, and is never sent; "
                    f"to undo all such changes: peernode files verify --repair {report['place']}"
                )
        elif self._kind == "keep":
            if self._work.duration_s(transfer := report.get("transfer"), now_s) > STALL_S and transfer:
                return f"a transfer ({transfer['activity']}) has made no progress {STALLED}; {SEE_SYNC}"
        elif (
            self._work.duration_s(report.get("pending") and (report["pending"], report.get("token")), now_s)
            > STALL_S
        ):
            return f"changed rows have not been sent {STALLED}; see: peernode sql status {report['place']}"
        return ""


class PathStallMonitor:
    """Detects a path whose sync is stuck.

    It follows one pending path at a time, so that other changes do not hide it.

    `version_of` returns a value that changes whenever a path is merged.
    """

    def __init__(self, version_of: Callable[[bytes], object]) -> None:
        self._version_of, self._work = version_of, Unchanged()
        self._path: bytes | None = None
        self._fewest = 0

    def stalled_path(self, pending: Collection[bytes], bytes_done: int, now_s: float) -> bytes | None:
        """Return a `pending` path whose sync has made no progress for `STALL_S`, or None.

        It also counts as progress if the number of pending paths reaches a new low, or if `bytes_done` changes.
        """
        if self._path is None or self._path not in pending:
            self._path, self._fewest = next(iter(pending), None), len(pending)
        self._fewest = min(self._fewest, len(pending))
        work = self._path and (self._path, self._version_of(self._path), self._fewest, bytes_done)
        return self._path if self._work.duration_s(work, now_s) > STALL_S else None
