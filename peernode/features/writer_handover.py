"""Lets the failover writers of `sql keep` send their last commits before this node stops on purpose.

A writer reports through `bridge.state` that it has unsent changes, from before it starts its application until it has
released the writer lock. While the node is stopping, the response says how long the node still waits for that. No
`sql keep` then becomes the writer.

A writer also needs a majority of the voters to send its commits. A voter that stops therefore tells the other members
through a bulk request. If it would end that majority, they treat its stop like their own, and it waits for them.
"""

from contextlib import suppress
from typing import Annotated

import msgspec
import trio

from peernode.protocol.errors import DECODE_ERRORS, RequestError
from peernode.protocol.keyspaces.definitions import LOCKS_KEYSPACE
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId

from ..api.api import Api, FeatureState
from ..bridge_reports import FAILOVER
from ..limits import CLAIM_POLL_S, WRITER_HANDOVER_S
from ..net.bulk_connection import BulkError, decode_body
from ..runtime.runtime import Runtime
from .expected_bridges import EXPECTED_BRIDGES, BridgeConnection, BridgeIdentity

STOP_NOTICE_KIND = "stopping"
WRITER_LOCK_PREFIX = b"sql/"

STOP_NOTICE_S = 3.0
"""How long a stopping voter waits for a member to say whether a failover writer there still needs its vote."""


class StopNotice(msgspec.Struct, frozen=True):
    """Tells a member that the sender, a voter, is stopping, and how much longer it can wait for failover writers."""

    wait_ms: Annotated[int, msgspec.Meta(ge=0, le=3_600_000)]


class WriterHandover:
    """Tracks whether this node or its voters are about to stop, and waits for its failover writers."""

    def __init__(self, api: Api) -> None:
        self._node, self._bridges = api.node, EXPECTED_BRIDGES.get(api)
        self._stops = 0
        """The number of stops that are in progress, such as a `leave` and a signal."""
        self._deadline_s = 0.0
        self._notices: dict[tuple[NodeId, int], float] = {}
        """The deadlines of the members that are stopping, by their ids and runs."""

    @property
    def writers(self) -> list[BridgeConnection]:
        """The `sql keep` commands whose applications could make commits that a stop would lose."""
        running = self._bridges.running.values()
        return [bridge for bridge in running if bridge.identity.role == FAILOVER and bridge.unsent]

    def stop_in_ms(self, bridge: BridgeIdentity) -> int | None:
        """Return how long a command has left to send its commits, or None if no node that it needs is stopping."""
        deadlines_s = self._voter_deadlines_s(bridge) + ([self._deadline_s] if self._stops else [])
        return ms_until(min(deadlines_s)) if deadlines_s else None

    async def answer_notice(self, sender: NodeId, body: bytes) -> bytes:
        """Note a voter's `StopNotice`, and return whether it should wait for a writer on this node."""
        notice = decode_body(body, StopNotice)
        runs = self._live_runs()
        self._notices = {run: until_s for run, until_s in self._notices.items() if runs.get(run[0]) == run[1]}
        if sender in runs:
            self._notices[sender, runs[sender]] = trio.current_time() + notice.wait_ms / 1000
        return msgspec.msgpack.encode(
            any(self._voter_deadlines_s(writer.identity) for writer in self.writers)
        )

    def _live_runs(self) -> dict[NodeId, int]:
        members = self._node.members.values()
        return {member.node: member.run for member in members if member.state is MemberState.ALIVE}

    def _voter_deadlines_s(self, bridge: BridgeIdentity) -> list[float]:
        """Return the deadlines of the stopping voters without which a failover writer would have no majority."""
        if bridge.role != FAILOVER or not self._notices:
            return []
        runs = self._live_runs()
        stopping = {node: until_s for (node, run), until_s in self._notices.items() if runs.get(node) == run}
        staying = {self._node.node_id, *runs} - stopping.keys()
        deadlines_s: list[float] = []
        for name in (LOCKS_KEYSPACE, bridge.keyspace):
            if not isinstance(keyspace := self._node.find_keyspace(name), RequestError):
                voters = {voter.node for voter in self._node.voters(keyspace.id)}
                if len(voters & staying) <= len(voters) // 2:
                    deadlines_s += (stopping[node] for node in voters & stopping.keys())
        return deadlines_s

    async def run(self) -> None:
        """Ask the writers to finish, and wait up to `WRITER_HANDOVER_S` for them. The request ends with `cancel`."""
        if not self._stops:
            self._deadline_s = trio.current_time() + WRITER_HANDOVER_S
        self._stops += 1
        with trio.move_on_at(self._deadline_s):
            while self.writers:  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)

    def cancel(self) -> None:
        """Withdraw the request of one call of `run`, because the node keeps running."""
        self._stops -= 1


WRITER_HANDOVER = FeatureState(WriterHandover)


def ms_until(deadline_s: float) -> int:
    return max(0, int(1000 * (deadline_s - trio.current_time())))


async def wait_for_other_writers(runtime: Runtime, deadline_s: float) -> None:
    """As a voter that is stopping, wait for the writers on other members whose majority would end with this node.

    Every member is told, because a standby could otherwise take over. One that is too slow to answer is not
    waited for.
    """
    node = runtime.node
    voters = {voter.node for keyspace in node.keyspaces() for voter in node.voters(keyspace.id)}
    if node.node_id not in voters:
        return
    locks = node.root_store.scan(LOCKS_KEYSPACE, WRITER_LOCK_PREFIX, None, 1, runtime.environment.now())
    if isinstance(locks, RequestError) or not locks.items:  # a released lock remains as a key
        return

    async def must_wait_for(peer: NodeId) -> bool:
        notice = msgspec.msgpack.encode(StopNotice(ms_until(deadline_s)))
        with trio.move_on_after(STOP_NOTICE_S), suppress(BulkError, *DECODE_ERRORS):
            answer = await runtime.links.bulk.request(peer, STOP_NOTICE_KIND, notice)
            return msgspec.msgpack.decode(answer, type=bool)
        return False

    async def wait_for(peer: NodeId) -> None:
        if await must_wait_for(peer):
            runtime.log.event("writer.awaited", member=node.label_of(peer))
            while await must_wait_for(peer):  # noqa: ASYNC110
                await trio.sleep(CLAIM_POLL_S)

    with trio.move_on_at(deadline_s):
        async with trio.open_nursery() as nursery:
            for member in node.members.values():
                if member.state is MemberState.ALIVE and not member.record.witness:
                    nursery.start_soon(wait_for, member.node)
