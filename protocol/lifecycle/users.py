"""Validates changes of users, grants and credentials, and stores each as an access row (see access/rows.py).

The directory indexes only durable rows. A change therefore waits while an earlier change of the same user or
credential is staged, so that pipelined requests behave as if each had waited for the previous response.
"""

from collections import deque
from collections.abc import Mapping

from ..access.changes import plan_change
from ..access.directory import DAMAGED_USERS, RowIds
from ..access.rows import KEY_PREFIX, AccessRow, encode_row
from ..antientropy.write_readiness import Readiness
from ..clock import ClusterTime
from ..core.component import Component, InputHandler
from ..core.effects import Reply
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import Outcome, RequestError
from ..identity.tickets import NOT_READY
from ..inputs import Input
from ..keyspaces.definitions import SYSTEM_KEYSPACE
from ..keyspaces.index import Keyspaces
from ..limits import ACCESS_CHANGES_WAITING_MAX
from ..replica.replica import Replica
from ..types import CommitNumber


class ChangeAccess(Input, frozen=True):
    """A request to store an access row under a random id. The response is `AccessChanged` or `RequestError`."""

    ref: object
    row_id: bytes
    row: AccessRow


class AccessChanged(Outcome, frozen=True):
    """The durable rows that put a change into effect. Unless `is_new`, they existed before the request."""

    row_ids: RowIds
    is_new: bool


class AccessWriter(Component):
    """Stores access rows in the order of their requests."""

    def __init__(
        self, replica: Replica, keyspaces: Keyspaces, readiness: Readiness, time: ClusterTime
    ) -> None:
        self._replica = replica
        self._keyspaces = keyspaces
        self._readiness = readiness
        self._time = time
        self._directory = keyspaces.users
        self._waiting: deque[ChangeAccess] = deque()
        self.staged: dict[bytes, AccessRow] = {}
        """This node's rows that are not durable yet, by id."""
        self._staged_subjects: set[str | bytes] = set()
        self.needs_acks = False
        """Whether the latest commit may hold such a row, which peers should then acknowledge at once."""

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {ChangeAccess: self.change}

    def change(self, turn: Turn, request: ChangeAccess) -> None:
        if len(self._waiting) >= ACCESS_CHANGES_WAITING_MAX:
            text = "too many changes of users are waiting on this node"
            turn.emit(Reply(request.ref, RequestError("overloaded", text, retryable=True)))
            return
        self._waiting.append(request)
        self._store_waiting(turn)

    def put(self, turn: Turn, row_id: bytes, row: AccessRow) -> Entry:
        """Stage a row without validating it. The caller must have checked that this node may write."""
        self.staged[row_id] = row = self._directory.with_known_removals(row)
        self._staged_subjects.update(_subjects(row))
        return self._replica.put(turn, (SYSTEM_KEYSPACE, KEY_PREFIX + row_id), encode_row(row), 0)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self.needs_acks = bool(self.staged)
        if self.staged:
            is_staged = self._replica.is_staged
            self.staged = {
                row_id: row
                for row_id, row in self.staged.items()
                if is_staged((SYSTEM_KEYSPACE, KEY_PREFIX + row_id))
            }
            self._staged_subjects = {subject for row in self.staged.values() for subject in _subjects(row)}
            self._store_waiting(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self.staged.clear()
        self._staged_subjects.clear()
        while self._waiting:
            turn.emit(Reply(self._waiting.popleft().ref, error))

    def _store_waiting(self, turn: Turn) -> None:
        while self._waiting and self._staged_subjects.isdisjoint(_subjects(self._waiting[0].row)):
            request = self._waiting.popleft()
            turn.reply_after_commit(request.ref, self._store(turn, request))

    def _store(self, turn: Turn, request: ChangeAccess) -> AccessChanged | RequestError:
        existing = plan_change(self._directory, request.row, self._time.time_ms(turn.now), len(self.staged))
        incomplete = DAMAGED_USERS if self._directory.damaged else self._keyspaces.completeness.outdated_error
        # A missing row could void an addition, or make a refusal wrong. A new removal is always safe.
        if incomplete is not None and not (request.row.is_removal and existing == ()):
            return incomplete
        if isinstance(existing, RequestError):
            return existing
        if existing:
            return AccessChanged(existing, is_new=False)
        if not self._readiness.may_write(turn):
            return NOT_READY
        self.put(turn, request.row_id, request.row)
        return AccessChanged((request.row_id,), is_new=True)


def _subjects(row: AccessRow) -> list[str | bytes]:
    return [row.user] if row.credential is None else [row.user, row.credential.id]
