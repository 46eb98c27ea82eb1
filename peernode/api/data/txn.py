"""The method `txn.commit`. The methods that inspect transactions are in admin/txn_status.py.

This module also builds the client errors for all other requests that are decided by a keyspace's voters.
"""

from typing import Annotated, TypedDict

import msgspec

from peernode.protocol.commit.request_handlers import format_txn_version
from peernode.protocol.commit.request_types import (
    InDoubt,
    TxnCommitted,
    TxnConflicted,
    VersionedValue,
)
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ACKS_WAIT_MS, Assign, Expect, Transact
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import TXN_OPS_MAX

from ...responses import Seen
from ..api import Api
from ..display_names import keyspace_name
from ..lost_voters import explain_lost_quorum
from ..rpc_types import Params, Responder
from ..session_tokens import with_read_repair
from ..writes import dispatch_write


class CheckParams(Params, frozen=True):
    """A transaction's precondition on one key. Exactly one of `version`, `value` and `absent` is set."""

    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    version: str | None = None
    value: bytes | None = None
    absent: bool = False

    def to_expect(self) -> Expect | RequestError:
        condition_count = (self.version is not None) + (self.value is not None) + self.absent
        if condition_count != 1:
            return RequestError("invalid", "a check must have exactly one of `version`, `value` and `absent`")
        if self.version is not None:
            return Expect(self.keyspace, self.key, "version", version=self.version)
        if self.value is not None:
            return Expect(self.keyspace, self.key, "value", value=self.value)
        return Expect(self.keyspace, self.key, "absent")


class WriteParams(Params, frozen=True):
    """One write of a transaction. Exactly one of `value` and `delete` is set."""

    key: bytes
    keyspace: str = DEFAULT_KEYSPACE
    value: bytes | None = None
    delete: bool = False

    def to_assign(self) -> Assign | RequestError:
        if (self.value is None) != self.delete:
            return RequestError("invalid", "a write must have either a `value` or `delete: true`")
        return Assign(self.keyspace, self.key, self.value)


Ops = msgspec.Meta(max_length=TXN_OPS_MAX)


class TxnCommit(Params, frozen=True):
    checks: Annotated[tuple[CheckParams, ...], Ops] = ()
    writes: Annotated[tuple[WriteParams, ...], Ops] = ()
    request_id: bytes | None = None
    timeout_ms: Annotated[int, msgspec.Meta(ge=1, le=60_000)] = ACKS_WAIT_MS
    after: str | None = None
    history: bool = False


class CommitResponse(TypedDict):
    txid: str
    versions: list[str]


def commit(api: Api, params: TxnCommit, respond: Responder[CommitResponse]) -> None:
    """Apply all writes atomically if every check passes, and none otherwise.

    The response's `versions` has one version per write, in request order.
    """
    checks = [check.to_expect() for check in params.checks]
    writes = [write.to_assign() for write in params.writes]
    keyspaces = [check.keyspace for check in params.checks] + [write.keyspace for write in params.writes]
    for operation in (*checks, *writes):
        if isinstance(operation, RequestError):
            respond(operation)
            return

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, TxnCommitted):
            versions = [format_txn_version(outcome.timestamp)] * len(writes)
            respond({"txid": str(outcome.txid), "versions": versions})
        else:
            respond(to_client_error(api, outcome, *keyspaces))

    transaction = Transact(
        with_read_repair(api, on_outcome),
        tuple(check for check in checks if isinstance(check, Expect)),
        tuple(write for write in writes if isinstance(write, Assign)),
        params.timeout_ms,
        params.request_id,
    )
    dispatch_write(api, transaction, [(write.keyspace, write.value) for write in params.writes])


def to_client_error(api: Api, outcome: Outcome, *keyspaces: str) -> Outcome:
    """Convert the outcome of a failed transaction or quorum read into an error for the client.

    `keyspaces` are the keyspaces that the request used. If one has permanently lost its quorum, the error explains
    that. Outcomes that are not failures are returned unchanged.
    """
    match outcome:
        case TxnConflicted():
            return conflict_error(api, outcome)
        case InDoubt():
            unknown = RequestError(
                "unknown_outcome",
                "the outcome of the transaction is not known yet: too few voters responded in time",
                f"to check later, run: peernode txn show {outcome.txid}; "
                "a retry with the same request_id is safe",
                retryable=True,
                details=(("txid", str(outcome.txid)),),
            )
            return explain_lost_quorum(api, unknown, keyspaces)
        case RequestError():
            return explain_lost_quorum(api, outcome, keyspaces)
        case _:
            return outcome


def conflict_error(api: Api, outcome: TxnConflicted) -> RequestError:
    """Return the error for a transaction whose checks failed, with the current versions of those keys."""
    (_, key), current = outcome.current[0]
    key_state = (
        f"has version {format_txn_version(current.timestamp)}"
        if current.value is not None
        else "does not exist"
    )
    more = f", and {len(outcome.current) - 1} more of the checks failed" if len(outcome.current) > 1 else ""
    text = f"nothing was written: {key.decode(errors='backslashreplace')!r} {key_state}{more}"
    seen = [failed_check_view(api, keyspace, key, current) for (keyspace, key), current in outcome.current]
    return RequestError(
        "conflict",
        text,
        "read the keys again, and retry based on their current values",
        details=(("seen", seen),),
    )


def failed_check_view(api: Api, keyspace: int, key: bytes, current: VersionedValue) -> Seen:
    """Describe the actual state of a key that failed a transaction check: its version, or its absence.

    The value is omitted because it may be large; clients can read it with `kv.get`.
    """
    name = keyspace_name(api, keyspace)
    if current.value is None:
        return {"keyspace": name, "key": key, "absent": True}
    return {"keyspace": name, "key": key, "version": format_txn_version(current.timestamp)}
