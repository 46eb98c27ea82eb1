"""Stores a change of a user, and waits until the other members hold it.

A linked member acknowledges rows in its version vector. Witnesses announce no such vector, and beyond a full mesh
most members are not linked, so those are asked with a request on an internal topic.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import trio
from msgspec.structs import replace

from peernode.protocol.access.directory import RowIds
from peernode.protocol.access.rows import KEY_PREFIX, ROW_ID_BYTES, AccessRow, RowAuthor
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.events.request_reply import PublishRequest
from peernode.protocol.inputs import WaitUntilWritable
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.lifecycle.users import AccessChanged, ChangeAccess
from peernode.protocol.membership.table import Member, MemberState
from peernode.protocol.outcomes import CollectedReplies
from peernode.protocol.types import NodeId

from ...limits import USER_CHANGE_WAIT_MS
from ..api import Api
from ..data import event
from ..subscriptions import NotificationSink

CONFIRMATION_TOPIC = "peernode-access"
"""A request on this topic consists of row ids. A member replies `HELD` if it holds all of them durably."""
HELD = b"\1"
POLL_S_MIN, POLL_S_MAX = 0.004, 0.05
ASK_INTERVAL_S_MIN, ASK_INTERVAL_S_MAX = 0.05, 0.8


def store_change(
    api: Api,
    row: AccessRow,
    uid: int,
    on_outcome: Callable[[Outcome], None],
    wait_ms: int = USER_CHANGE_WAIT_MS,
) -> None:
    """Store a row for the Unix user `uid`, wait for the other members, and report `AccessChanged` or an error."""

    def on_stored(outcome: Outcome) -> None:
        if not (isinstance(outcome, AccessChanged) and wait_ms):
            on_outcome(outcome)
            return
        confirmations = Confirmations(api, outcome.row_ids, is_removal=row.is_removal)

        async def wait() -> None:
            on_outcome(await confirmations.wait(wait_ms) or outcome)

        api.runtime.start_task(wait)

    author = RowAuthor(api.node.config.name, uid, api.node.time_ms(api.now()))
    request = ChangeAccess(
        on_stored, api.runtime.environment.entropy(ROW_ID_BYTES), replace(row, author=author)
    )
    api.dispatch(WaitUntilWritable(lambda _: api.dispatch(request)))


def caller_uid(sink: NotificationSink) -> int:
    """Return the Unix user of a socket client, or that of the daemon if the kernel does not report it."""
    uid = sink.connection.origin.address.removeprefix("uid ") if sink.connection is not None else ""
    return int(uid) if uid.isdecimal() else os.getuid()


class Confirmations:
    """Tracks which members hold the rows of one change."""

    def __init__(self, api: Api, row_ids: RowIds, *, is_removal: bool) -> None:
        self._api, self._row_ids, self._is_removal = api, row_ids, is_removal
        self._entries = [api.store.queries.newest(SYSTEM_KEYSPACE, KEY_PREFIX + it) for it in row_ids]
        self._confirmed: set[NodeId] = set()

    async def wait(self, wait_ms: int) -> RequestError | None:
        """Wait for the members. Return `timeout` if a full member has not confirmed a removal in time."""
        poll_s, ask_interval_s, next_ask_s = POLL_S_MIN, ASK_INTERVAL_S_MIN, trio.current_time()
        with trio.move_on_after(wait_ms / 1000):
            while pending := self._pending():
                if trio.current_time() >= next_ask_s and any(map(self._must_ask, pending)):
                    self._ask(timeout_s=2 * ask_interval_s)
                    next_ask_s = trio.current_time() + ask_interval_s
                    ask_interval_s = min(2 * ask_interval_s, ASK_INTERVAL_S_MAX)
                await trio.sleep(poll_s)
                poll_s = min(1.5 * poll_s, POLL_S_MAX)
        names = sorted(self._api.node.label_of(it.node) for it in self._pending() if not it.record.witness)
        if not (names and self._is_removal):
            return None
        return RequestError(
            "timeout",
            f"the removal is stored and keeps spreading, but was not confirmed within {wait_ms / 1000:g} s "
            f"by: {', '.join(names)}",
            "those members may serve the user until it reaches them; repeat the command to wait again, "
            "or remove a lost member with: peernode forget NAME",
            details=(("members", names),),
        )

    def _pending(self) -> list[Member]:
        node, store = self._api.node, self._api.store.queries
        members = [it for it in node.members.values() if it.node not in self._confirmed and self._awaits(it)]
        for member in members:
            if all(entry is not None and store.has_acked(member.node, entry) for entry in self._entries):
                self._confirmed.add(member.node)
        return [it for it in members if it.node not in self._confirmed]

    def _awaits(self, member: Member) -> bool:
        if member.state is MemberState.LEFT:
            return False
        if member.state is MemberState.ALIVE and self._must_ask(member) and not member.record.knows_users:
            return False  # an older version cannot be asked, and logs no user in
        if not self._is_removal:
            return member.state is MemberState.ALIVE and self._api.node.is_linked(member.node)
        return member.state is MemberState.ALIVE or not member.record.witness

    def _must_ask(self, member: Member) -> bool:
        if member.state is not MemberState.ALIVE:
            return member.state is MemberState.SUSPECT  # other members may still reach it
        return member.record.witness or not self._api.node.is_linked(member.node)

    def _ask(self, timeout_s: float) -> None:
        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, CollectedReplies):
                self._confirmed.update(it.node for it in outcome.replies if it.data == HELD)

        data = b"".join(self._row_ids)
        self._api.dispatch(PublishRequest(on_outcome, CONFIRMATION_TOPIC, data, round(timeout_s * 1000)))


def answer_confirmation_requests(api: Api) -> None:
    """Tell members that ask whether this node holds their rows."""

    def on_notification(method: str, params: dict[str, Any], always: bool) -> bool:
        if method == "event":
            data, rows = params["data"], api.node.users.rows
            is_held = all(data[at : at + ROW_ID_BYTES] in rows for at in range(0, len(data), ROW_ID_BYTES))
            event.reply(
                api, event.EventReplyParams(params["request"], HELD if is_held else b""), lambda _: None, sink
            )
        return True

    sink = NotificationSink(on_notification)
    event.subscribe(
        api, event.EventSubscribe(CONFIRMATION_TOPIC.encode(), answers=True), lambda _: None, sink
    )
