"""A simulated cluster of permanent sans-IO nodes, and of visitors that join one node, write a key and leave.

Links have no delay and no loss.
"""

from collections import deque
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

from peernode.protocol.core.effects import Disconnect, Effect, Reply, Send
from peernode.protocol.core.rows import Entry, HeadRow
from peernode.protocol.inputs import Input, LinkDown, LinkUp, Received, Start, Tick
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.recovery.write_gate import RunIdentity, next_identity
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch, Chunk
from peernode.protocol.types import LinkId, NodeId
from peernode.protocol.wire.frames import HEADER
from peernode.protocol.wire.hello import EstablishedLink

from ...unit.fixtures.node import EPOCH_MS, Peer, Rig, payloads, store_id
from ..cluster.fakes import Disk

DEFAULT = define("default").id
STEP_S = 0.25


def disk_written_by(writers: range, rows: int = 1) -> Disk:
    """Return a disk with `rows` entries from each writer, as left by a release without vector checkpoints."""
    disk = Disk()
    for number in writers:
        node = NodeId(number.to_bytes(32, "big"))
        entries = (Entry(DEFAULT, b"%d/%d" % (number, at), 1, node, 1, at + 1, b"") for at in range(rows))
        disk.apply((*entries, HeadRow(node, 1, rows)))
    return disk


class ChurnCluster:
    """A cluster of sans-IO nodes in virtual time.

    `close_reasons` lists why nodes closed links. `sent_rows` counts the rows that anti-entropy sync has
    transferred.
    """

    def __init__(self) -> None:
        self.rigs: dict[str, Rig] = {}
        self.now_s = 100.0
        self.close_reasons: list[str] = []
        self.sent_rows = 0
        self.break_after_rows = -1
        """Break the syncing link, once, when `sent_rows` exceeds this value. -1 disables the fault."""
        self._link_ends: dict[LinkId, tuple[Rig, Rig, LinkId]] = {}
        """Maps each end of a link to (local node, remote node, link id at the remote node)."""
        self._ids, self._visitors = count(1), count()
        self._pending: deque[tuple[Rig, Input]] = deque()

    def start(
        self, name: str, disk: Disk | None = None, identity: RunIdentity | None = None, **config: Any
    ) -> Rig:
        """Start a node and link it to every running node."""
        identity = identity or RunIdentity(int(self.now_s * 1000), 0, 1, store_id(name))
        rig = Rig(name, disk, identity=identity, **config)
        rig.now_s, others = self.now_s, list(self.rigs.values())
        self.rigs[name] = rig
        self.handle(rig, Start(tuple(f"{other.name}:1" for other in others if disk is None)))
        for other in others:
            self.link(rig, other)
        return rig

    def restart(self, rig: Rig) -> Rig:
        """Stop a node, and start it again as a daemon does."""
        self.isolate(rig)
        del self.rigs[rig.name]
        identity, rows = next_identity(rig.disk, rig.now.wall_ms, Random(self.now_s))
        rig.disk.apply(rows)
        return self.start(rig.name, rig.disk, identity)

    def link(self, one: Rig, other: Rig) -> None:
        mine, theirs = LinkId(next(self._ids)), LinkId(next(self._ids))
        self._link_ends[mine], self._link_ends[theirs] = (one, other, theirs), (other, one, mine)
        version = min(one.node.components.config.protocol_max, other.node.components.config.protocol_max)
        for rig, peer, link in ((one, other, mine), (other, one, theirs)):
            run = peer.node.components.identity.run
            established = EstablishedLink(
                peer.keys.node_id, version, (1, version), run, 0, False, (mine, b"")
            )
            self._pending.append((rig, LinkUp(link, established, f"{peer.name}:1" if rig is one else None)))
        self._drain()

    def isolate(self, rig: Rig) -> None:
        for link in [link for link, (one, _, _) in self._link_ends.items() if one is rig]:
            self._break(link)
        self._drain()

    def visit(self, rig: Rig) -> None:
        """Simulate a new node that joins through `rig`, writes one key and leaves."""
        visitor, link = Peer(f"v{next(self._visitors)}"), LinkId(next(self._ids))
        row = WireEntry(1, DEFAULT, visitor.name.encode(), (EPOCH_MS + int(self.now_s * 1000)) << 16, b"")
        self.handle(rig, LinkUp(link, visitor.established(), None, False, visitor.keys.credential))
        self.handle(
            rig, Received(link, (visitor.signed_record(), visitor.envelope(Batch(1, 1, 1, [row]), seq=1)))
        )
        self.handle(rig, Received(link, (visitor.signed_record(1, left=True),)))
        self.handle(rig, LinkDown(link, "it has left"))

    def request(self, rig: Rig, make_request: Callable[[object], Input]) -> Any:
        """Submit a request to a node, advance time until the response arrives, and return the response."""
        responses: list[Any] = []
        self.handle(rig, make_request(responses.append))
        self.until(lambda: bool(responses))
        return responses[0]

    def has(self, rig: Rig, key: bytes) -> bool:
        return rig.disk.get(DEFAULT, key) is not None

    def until(self, condition: Callable[[], bool], within_s: float = 60.0) -> None:
        until_s = self.now_s + within_s
        while not condition():
            assert self.now_s < until_s, (
                f"not within {within_s:g} s; links were cut for {set(self.close_reasons)}"
            )
            self.advance(STEP_S)

    def advance(self, for_s: float) -> None:
        until_s = self.now_s + for_s
        while self.now_s < until_s:
            self.now_s = min(until_s, self.now_s + STEP_S)
            self._pending += [
                (rig, Tick()) for rig in self.rigs.values() if rig.node.deadline_s <= self.now_s
            ]
            self._drain()

    def handle(self, rig: Rig, event: Input) -> None:
        self._pending.append((rig, event))
        self._drain()

    def _drain(self) -> None:
        while self._pending:
            rig, event = self._pending.popleft()
            rig.now_s = self.now_s
            self._perform(rig.handle(event))
            while rig.staged:
                self._perform(rig.commit())

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(links, frame, is_bulk):
                    for link in filter(self._link_ends.__contains__, links):
                        _, far, end = self._link_ends[link]
                        self._pending.append((far, Received(end, (frame[HEADER.size :],))))
                        if is_bulk:
                            self._count_sync_rows(link, effect)
                case Disconnect(link, fault, detail) if link in self._link_ends:
                    self.close_reasons.append(f"{fault}: {detail}")
                    self._break(link)
                case Reply(ref, outcome) if callable(ref):
                    ref(outcome)

    def _count_sync_rows(self, link: LinkId, send: Send) -> None:
        self.sent_rows += sum(len(group.rows) for chunk in payloads([send], Chunk) for group in chunk.groups)
        if 0 <= self.break_after_rows < self.sent_rows:
            self.break_after_rows = -1
            self._break(link)

    def _break(self, link: LinkId) -> None:
        one, other, end = self._link_ends.pop(link)
        del self._link_ends[end]
        self._pending += [(one, LinkDown(link, "broken")), (other, LinkDown(end, "broken"))]
