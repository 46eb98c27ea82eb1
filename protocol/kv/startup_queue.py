"""Queues client requests, in order, until the node is writable after its start (see recovery/write_gate.py).

Requests whose result depends on the stored data also wait briefly for the first sync, which usually completes
within milliseconds. All requests wait for a clock repair that takes several commits (recovery/clock_repair.py).
"""

from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import Protocol

from ..core.component import Component, InputHandler
from ..core.disk import DiskView
from ..core.effects import Reply
from ..core.turn import Turn
from ..errors import RequestError
from ..gc.vector_compaction import VectorCompactor
from ..inputs import (
    CreateKeyspace,
    Delete,
    DropKeyspace,
    ExpireCollection,
    Increment,
    KeepKeyspace,
    OwnerDisconnected,
    Put,
    PutMany,
    QueryTxnStatus,
    QuorumRead,
    ReadFresh,
    ReadRepair,
    Resolve,
    SetExpiry,
    SetPrimary,
    SetVoters,
    Touch,
    Transact,
    WaitUntilWritable,
    WriteKeys,
    WriteMembers,
)
from ..keyspaces.index import Keyspaces
from ..limits import WRITES_WAITING_MAX
from ..links.peer import PeerLink
from ..membership.record import Heartbeat
from ..outcomes import Done
from ..recovery.first_sync import FirstSync
from ..recovery.write_gate import WriteGate
from ..replica.replica import Replica
from ..types import Instant
from .history.inputs import EraseHistory
from .write_validation import DISK_FULL


class GatedRequest(Protocol):
    """A client request that `StartupQueue` can hold back. `ref` identifies it for the response."""

    @property
    def ref(self) -> object: ...


GATED_REQUESTS = frozenset(
    (
        Put,
        PutMany,
        Touch,
        WriteKeys,
        SetExpiry,
        WriteMembers,
        ExpireCollection,
        Resolve,
        Increment,
        Delete,
        Transact,
        QuorumRead,
        QueryTxnStatus,
        ReadRepair,
        CreateKeyspace,
        SetVoters,
        SetPrimary,
        ReadFresh,
        DropKeyspace,
        KeepKeyspace,
        OwnerDisconnected,
        WaitUntilWritable,
    )
)
"""The request types that are queued until the node is writable after its start."""

NON_WRITE_REQUESTS = (QuorumRead, QueryTxnStatus, ReadRepair, ReadFresh, OwnerDisconnected, WaitUntilWritable)


class StartupQueue(Component):
    """Holds client requests after a start, and dispatches them once the node is writable."""

    def __init__(
        self,
        write_gate: WriteGate,
        first_sync: FirstSync,
        keyspaces: Keyspaces,
        compactor: VectorCompactor,
        replica: Replica,
        disk: DiskView,
    ) -> None:
        self._compactor, self._disk = compactor, disk
        self._write_gate = write_gate
        self._first_sync = first_sync
        self._keyspaces = keyspaces
        self._waiting: deque[tuple[InputHandler, GatedRequest]] = deque()
        self._retractions = replica.retractions
        self._quota = replica.memory.quota("waiting writes", WRITES_WAITING_MAX, lambda: len(self._waiting))
        self._is_writable = False
        self._atomic_at: Instant | None = None

    @property
    def deadline_s(self) -> float:
        if not self._waiting or self._awaits_repair:
            return float("inf")
        return self._first_sync.wait_until_s if self._is_writable else self._write_gate.wait_until_s

    @property
    def is_open(self) -> bool:
        """Whether a write that does not depend on the stored data would be handled without waiting."""
        return self._is_writable and not self._waiting

    @property
    def _awaits_repair(self) -> bool:
        """Whether a clock repair is under way. It does not advance on a full disk, where requests fail instead."""
        return self._retractions.rewriting is not None and not self._disk.state.unwritable_reason

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {WaitUntilWritable: lambda turn, wait: turn.emit(Reply(wait.ref, Done()))}

    def gate(self, kind: type, handler: InputHandler) -> InputHandler:
        """Return the handler of an input type, wrapped to queue its requests if it is one of `GATED_REQUESTS`."""
        return partial(self.admit, handler) if kind in GATED_REQUESTS else handler

    def try_open(self, turn: Turn) -> bool:
        """Return whether the startup wait has ended, so that `bypass_for_turn` takes effect."""
        self._is_writable = self._write_gate.try_open(turn)
        return self._is_writable and not self._awaits_repair

    def bypass_for_turn(self, turn: Turn) -> None:
        """Let the remaining requests of this turn skip the queue, provided that the node is writable.

        The caller may read their results or roll them back immediately, so they must not be deferred.
        """
        self._atomic_at = turn.now

    def tick(self, turn: Turn) -> None:
        """Dispatch the queued requests in order, stopping at the first one that still has to wait."""
        while self._waiting and self._is_ready(turn, self._waiting[0][1]):
            self._dispatch(turn, *self._waiting.popleft())

    def on_heartbeat(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat) -> None:
        self.tick(turn)

    def admit(self, handler: InputHandler, turn: Turn, request: GatedRequest) -> None:
        """Pass a request to `handler`, now or once the node is writable."""
        is_open = (
            self._is_writable and turn.now.mono_s >= self._first_sync.wait_until_s and not self._awaits_repair
        )
        is_atomic = self._is_writable and turn.now is self._atomic_at
        if is_atomic or (not self._waiting and (is_open or self._is_ready(turn, request))):
            self._dispatch(turn, handler, request)
        elif self._quota.has_room() or isinstance(request, OwnerDisconnected):
            self._waiting.append((handler, request))
        else:
            turn.reply_after_commit(
                request.ref,
                RequestError("overloaded", "too many writes are waiting on this node", retryable=True),
            )

    def _dispatch(self, turn: Turn, handler: InputHandler, request: GatedRequest) -> None:
        error = self._compactor.check_first_write()
        if self._disk.state.unwritable_reason and not isinstance(request, NON_WRITE_REQUESTS):
            error = error or self._admit_on_full_disk(turn, request)
        if error is None or isinstance(request, NON_WRITE_REQUESTS):
            handler(turn, request)
        else:
            turn.reply_after_commit(request.ref, error)

    def _admit_on_full_disk(self, turn: Turn, request: GatedRequest) -> RequestError | None:
        """Refuse a request that would add data, or record in the turn whether its commit may use the disk's reserve.

        A part of an atomic request must fail together with the rest. `KeyWriter` decides about a `Put`, which may
        be a retry or belong to voters.
        """
        may_refuse = self._disk.state.refuses_values and turn.now is not self._atomic_at
        if _only_removes(request):
            turn.removes_data = True
        elif may_refuse and isinstance(request, WriteKeys | WriteMembers | Increment | Touch):
            return DISK_FULL
        else:
            turn.adds_data = True
        return None

    def _is_ready(self, turn: Turn, request: GatedRequest) -> bool:
        return self.try_open(turn) and (
            turn.now.mono_s >= self._first_sync.wait_until_s or not self._depends_on_store(request)
        )

    def _depends_on_store(self, request: GatedRequest) -> bool:
        """Return whether the result of a request depends on the data that this node stores."""
        match request:
            case Put(if_version=None, if_absent=False) | PutMany(if_absent=False):
                keyspace = self._keyspaces.resolve(request.keyspace)
                return isinstance(keyspace, RequestError) or keyspace.rules.keeps_first
            case WriteMembers() | ExpireCollection():
                return True
            case _:
                return isinstance(
                    request, Put | PutMany | Delete | Touch | Increment | Resolve | WaitUntilWritable
                )


def _only_removes(request: GatedRequest) -> bool:
    match request:
        case WriteKeys():
            return all(value is None for value in request.values)
        case WriteMembers():
            return all(value is None for _, value, _ in request.changes)
        case _:
            return isinstance(request, Delete | EraseHistory)
