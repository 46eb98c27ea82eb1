"""Gives the RPC methods that write keys the form that keeps the values which they replace.

Such a method runs unchanged, on a view of the `Api` whose `dispatch` adds the recording to its writes:

- In an `lww` keyspace, the core makes the records in the write's commit.
- With voters, the transaction is guarded by the versions in the local replica, which are then known to be the
  replaced ones. A conflict repairs the replica, and the transaction is tried again. The records precede the response.
- A conditional write that the decider has executed names the version that it has replaced.
"""

import pwd
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from peernode.protocol.commit.request_handlers import (
    check_transaction,
    format_txn_version,
    write_to_transaction,
)
from peernode.protocol.commit.request_types import TxnCommitted, TxnConflicted
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import Delete, Expect, Input, Put, PutMany, Transact
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.policies import LWW
from peernode.protocol.kv.history.inputs import (
    Author,
    KeepValues,
    Kept,
    LocalWrite,
    RecordedWrite,
    Replacement,
)
from peernode.protocol.kv.write_validation import check_write, contexts_of
from peernode.protocol.replica.entry import version_text
from peernode.protocol.types import FullKey

from ...api.api import Api
from ...api.rpc_types import Responder
from ...api.session_tokens import MethodFunction, with_read_repair
from ...api.subscriptions import NotificationSink
from ..delete_prefix import KvDeletePrefix

GUARDED_ATTEMPTS_MAX = 5
"""After so many conflicts with other writers, a transaction goes on without guards, and so without records."""


Olds = dict[FullKey, tuple[str, Entry | None, bytes | None]]
"""For each guarded key: the name of its keyspace, its live entry, and the value that the transaction writes."""


def with_history(write: MethodFunction) -> MethodFunction:
    """Return the form of a method that records its writes, if the client or a rule of `retain` asks for that."""

    def method(api: Api, params: Any, respond: Responder[Any], sink: NotificationSink) -> None:
        has_asked = params.history
        if has_asked and not isinstance(params, KvDeletePrefix):  # it may be forwarded to a member of 1.0
            params = msgspec.structs.replace(params, history=False)
        if api.node.config.is_leaf or not (has_asked or api.node.retention_rules):
            write(api, params, respond, sink)
            return
        request = RecordedRequest(api, Author(user_of(sink), has_asked), params, respond)
        view = Api(api.shared, api.store)
        view.dispatch = request.dispatch
        write(view, params, request.respond, sink)

    return method


def user_of(sink: NotificationSink) -> str:
    """Return the login of a client, or else its Unix user or frontend in parentheses, which no login can have."""
    if sink.login is not None:
        return sink.login.user
    if sink.connection is None:
        return "(http)"
    frontend, address = sink.connection.origin
    return f"({unix_user(int(address[4:])) if address.startswith('uid ') else frontend})"


@lru_cache(64)
def unix_user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


class RecordedRequest:
    """One call of a method that writes. Its response says what was kept, if the client has asked for history."""

    def __init__(self, api: Api, author: Author, params: Any, respond: Responder[Any]) -> None:
        self._api, self._author = api, author
        self._params, self._respond = params, respond
        self._kept: Kept | None = None
        self._expected: Entry | None = None
        """The local entry of a conditional write's key, in case the write is forwarded."""
        if getattr(params, "if_version", None) and (keyspace := self._lww_keyspace(params.keyspace)):
            self._expected = api.store.queries.newest(keyspace.id, params.key)

    def dispatch(self, input_: Input) -> None:
        if isinstance(input_, Put | PutMany | Delete) and self._is_transaction(input_):
            input_ = write_to_transaction(input_, input_.keyspace)
        if isinstance(input_, Transact):
            self._transact(input_, GUARDED_ATTEMPTS_MAX)
        elif isinstance(input_, LocalWrite) and self._lww_keyspace(input_.keyspace):
            self._api.dispatch(RecordedWrite(self._on_kept, input_, self._author))
        else:
            self._api.dispatch(input_)

    def respond(self, outcome: Any) -> None:
        params, old = self._params, self._expected
        is_decided = (
            isinstance(outcome, dict) and "decided" in outcome and getattr(params, "if_version", None)
        )
        if is_decided and self._kept is None and (keyspace := self._lww_keyspace(params.keyspace)):
            self._kept = Kept(missed=1)
            if old is not None and version_text(old) == params.if_version:
                value = getattr(params, "value", None)
                successor = None if value is None else outcome["version"]
                replacement = Replacement(
                    keyspace.name, old, params.if_version, successor, value == old.value
                )
                self._keep([replacement], lambda: self.respond(outcome))
                return
        if self._author.has_asked and isinstance(outcome, dict):
            outcome = outcome | {"history": msgspec.structs.asdict(self._kept or Kept())}
        self._respond(outcome)

    def _on_kept(self, kept: Kept) -> None:
        self._kept = kept

    def _keep(self, replacements: list[Replacement], then: Callable[[], None]) -> None:
        def on_outcome(outcome: Outcome) -> None:
            self._kept = outcome if isinstance(outcome, Kept) else Kept(missed=len(replacements))
            then()

        self._api.dispatch(KeepValues(on_outcome, tuple(replacements), self._author))

    def _lww_keyspace(self, name: str) -> KeyspaceDefinition | None:
        keyspace = self._api.store.queries.resolve(name)
        return None if isinstance(keyspace, RequestError) or keyspace.policy != LWW else keyspace

    def _is_transaction(self, write: Put | PutMany | Delete) -> bool:
        """Return whether the core would turn a write into a transaction, rather than run or refuse it."""
        keyspace = self._api.store.queries.resolve(write.keyspace)
        is_refused = (
            check_write(write) or contexts_of(write) or (isinstance(write, Put) and write.while_alive)
        )
        return not isinstance(keyspace, RequestError) and bool(keyspace.voters) and not is_refused

    def _transact(self, transact: Transact, attempts: int) -> None:
        api, reply = self._api, transact.ref
        assert callable(reply)
        guards, olds = self._guards_for(transact)
        guarded = msgspec.structs.replace(transact, guards=guards)
        if not guards or not attempts or check_transaction(guarded) is not None:
            self._kept = Kept(missed=sum(old is not None for _, old, _ in olds.values()))
            api.dispatch(transact)
            return

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, TxnConflicted) and is_outdated(outcome, olds):
                self._transact(transact, attempts - 1)
            elif isinstance(outcome, TxnCommitted) and (replaced := replacements_by(outcome, olds)):
                self._keep(replaced, lambda: reply(outcome))
            else:
                reply(outcome)

        api.dispatch(msgspec.structs.replace(guarded, ref=with_read_repair(api, on_outcome)))

    def _guards_for(self, transact: Transact) -> tuple[tuple[Expect, ...], Olds]:
        """Return the checks that tie the recorded writes of a transaction to the entries of the local replica."""
        queries = self._api.store.queries
        guards, olds = [], Olds()
        for write in transact.writes:
            keyspace = queries.resolve(write.keyspace)
            if isinstance(keyspace, RequestError) or not self._api.node.history.keep_ms(
                keyspace.name, write.key, has_asked=self._author.has_asked
            ):
                continue
            old = queries.newest(keyspace.id, write.key)
            if old is None or old.value is None:
                old = None
                guards.append(Expect(write.keyspace, write.key, "absent"))
            else:
                guards.append(Expect(write.keyspace, write.key, "version", format_txn_version(old.hlc)))
            olds[keyspace.id, write.key] = keyspace.name, old, write.value
        return tuple(guards), olds


def is_outdated(conflict: TxnConflicted, olds: Olds) -> bool:
    """Return whether a guard may have caused a conflict, rather than only the client's own checks."""
    return not conflict.current or any(
        (0 if current.value is None else current.timestamp) != (old.hlc if (old := olds[full_key][1]) else 0)
        for full_key, current in conflict.current
        if full_key in olds
    )


def replacements_by(commit: TxnCommitted, olds: Olds) -> list[Replacement]:
    """Return what a commit has replaced. The repetition of a request finds its own values, and has replaced none."""
    version = format_txn_version(commit.timestamp)
    return [
        Replacement(
            keyspace, old, format_txn_version(old.hlc), None if new is None else version, new == old.value
        )
        for keyspace, old, new in olds.values()
        if old is not None and old.hlc < commit.timestamp
    ]
