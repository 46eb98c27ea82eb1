"""The transaction, read and status requests that this package accepts, and their results."""

from collections.abc import Callable
from typing import Literal

import msgspec

from ..core.turn import Turn
from ..errors import Outcome
from ..types import FullKey, NodeId
from .messages import TxnState
from .transaction import TxnId, VoterGroup


class KeyCheck(msgspec.Struct, frozen=True):
    """A transaction's precondition on one key.

    Depending on `kind`, the key must have the version `timestamp`, have `value`, be absent, or be present.
    """

    full_key: FullKey
    kind: Literal["version", "value", "absent", "present"]
    timestamp: int = 0
    value: bytes = b""

    def holds(self, current: VersionedValue) -> bool:
        match self.kind:
            case "version":
                return current.timestamp == self.timestamp and current.value is not None
            case "value":
                return current.value == self.value
            case "absent":
                return current.value is None
            case "present":
                return current.value is not None


class VersionedValue(msgspec.Struct, frozen=True):
    """The value of a key and the timestamp that serves as its version.

    `timestamp` is 0 if the key was never written. `value` is None if the key was deleted or never written.
    """

    timestamp: int
    value: bytes | None


class KeyWrite(msgspec.Struct, frozen=True):
    """A write to one key. A `value` of None deletes the key."""

    full_key: FullKey
    value: bytes | None


class TxnTask(msgspec.Struct, frozen=True):
    """A request to apply `changes` atomically if all `checks` hold.

    The result arrives within `timeout_s` and is `Committed`, `TxnConflicted`, `InDoubt` or `RequestError`. A
    task with `fences` can also get `LeaseLost`.
    """

    ref: object
    checks: tuple[KeyCheck, ...]
    changes: tuple[KeyWrite, ...]
    timeout_s: float
    request_id: bytes | None = None
    reconfigures: VoterGroup | None = None
    """The voter group whose voters this task replaces, or None for an ordinary transaction.

    If set, the task's only change is the list of new voters.
    """
    fences: tuple[tuple[int, int], ...] = ()
    """The (keyspace, fencing token) of each lease under which a primary makes this write.

    Nothing is written if any of these leases has been replaced.
    """

    @property
    def full_keys(self) -> set[FullKey]:
        return {check.full_key for check in self.checks} | {change.full_key for change in self.changes}


class ReadTask(msgspec.Struct, frozen=True):
    """A request to read the newest committed values of some keys as one consistent snapshot.

    The result is `ReadSnapshot` or `RequestError`.
    """

    ref: object
    full_keys: tuple[FullKey, ...]
    timeout_s: float


class StatusTask(msgspec.Struct, frozen=True):
    """A request to query all members for the state of the transaction `txid`.

    If `txid` is None, the query covers all in-doubt transactions. The result is `TxnStatusResult`, which omits
    members that did not respond within `timeout_s`.
    """

    ref: object
    txid: TxnId | None
    timeout_s: float


class TxnCommitted(Outcome, frozen=True):
    """The result of a transaction that committed. `timestamp` is the new version of each written key."""

    txid: TxnId
    timestamp: int


class TxnConflicted(Outcome, frozen=True):
    """The result of a transaction that changed nothing because a check failed.

    `current` holds the actual values of the keys whose checks failed.
    """

    current: tuple[tuple[FullKey, VersionedValue], ...]


class ReadSnapshot(Outcome, frozen=True):
    """The result of a read: the values that the requested keys had at a single point in time."""

    values: dict[FullKey, VersionedValue]


class BoundedSnapshot(ReadSnapshot, frozen=True):
    """The result of a bounded-staleness read, served from the replica of a single node.

    It reflects every write that was acknowledged to a client at least `lag_ms` before the read.
    """

    lag_ms: int


class TxnStatusResult(Outcome, frozen=True):
    """The result of a status query: the transaction states reported by each member that responded."""

    states: dict[NodeId, tuple[TxnState, ...]]


class InDoubt(Outcome, frozen=True):
    """The result of a transaction whose outcome is not known.

    It may have committed, may commit later, or may abort. The client can query its status by `txid`.
    """

    txid: TxnId


class LeaseLost(Outcome, frozen=True):
    """The result of a write that changed nothing because this node does not hold the primary lease."""


class Continuation(msgspec.Struct, frozen=True):
    """The `ref` of a task submitted by a component instead of a client. `callback` gets the result."""

    callback: Callable[[Turn, Outcome], None]
    is_for_client: bool = False
    """Whether the callback only passes the result on to a client of this node."""


def reply(turn: Turn, ref: object, outcome: Outcome) -> None:
    """Deliver a task's result to its client or `Continuation` without waiting for the local disk.

    This is safe because the decision is already durable on the voters.
    """
    if isinstance(ref, Continuation):
        ref.callback(turn, outcome)
    else:
        turn.reply_early(ref, outcome)
