"""Connects the sans-IO core to real I/O: passes every input to the core, and performs every effect.

`dispatch` does both without awaiting. Under trio nothing else runs in the meantime, so the core needs neither a
lock nor an inbox. Inputs that arise while effects are being performed wait in `_pending_inputs`.

Inputs that arrive together, such as the requests of one socket read, are dispatched within an `InputBatch`. The
core handles them in one *turn*, at one timestamp. They are stored in one commit, and their responses take one write
per socket.

Work that waits for the network (dials, links) runs as a task in the nursery, and reports its result as an input.
"""

from __future__ import annotations

import socket
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import trio

from peernode.protocol.antientropy.snapshot.transfer import FetchBlock
from peernode.protocol.claims.publisher import DiskChecked
from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import (
    Dial,
    Disconnect,
    Effect,
    EmitLog,
    EntriesFetched,
    EntrySuperseded,
    Halt,
    Invalidated,
    MemberChanged,
    NewChanges,
    NewEvents,
    Reply,
    Restart,
    Send,
    Shutdown,
    Stage,
    StoreAltered,
    Synced,
)
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import CloseReason, ProtocolViolation, RequestError
from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.inputs import Durable, Input, LinkDown, LinkUp, PersistFailed, Received, Tick
from peernode.protocol.links.bulk_dial import DialBulk
from peernode.protocol.membership.admission.cert_renewal import CertificatesInstalled, InstallCertificates
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.membership.relays.messages import JoinRelay, OpenRelay
from peernode.protocol.node import Node
from peernode.protocol.sharding.forwarding.inputs import ServeRequest
from peernode.protocol.sharding.replicas.local_replicas import ShardChanges
from peernode.protocol.sharding.replicas.replica import ShardReplica
from peernode.protocol.sharding.replicas.supervisor import ShardRolesChanged
from peernode.protocol.types import FullKey, LinkId, NodeId, node_text
from peernode.protocol.wire.hello import Hello, close_frame

from ..limits import GROUP_ROWS_MAX, ROOM_CHECK_BYTES
from ..log import Log
from ..net.handshake import HandshakeResult
from ..net.lingering_close import lingering_close
from ..net.link import Link, TrafficCounters
from ..net.read_loop import ReadLoop
from ..net.tls import TlsContexts, credential_of
from ..net.tls_stream import TlsStream
from ..store.committer import (
    CommitDurable,
    CommitFailed,
    CommitOutcome,
    Committer,
    JournalApplied,
    JournalStalled,
    StoreFailed,
)
from ..store.reader import StoreReader
from .blobs.service import BlobService
from .bulk import BulkTransport
from .certificate_install import install_certificates
from .data_dir import DataDir
from .data_loss_log import DataLossLog
from .disk_health import DiskHealth
from .fault_injection import FaultInjector
from .foreign_cluster import ForeignDials
from .hello import make_hello
from .input_batch import PLAIN_WRITES, InputBatch
from .integrity_checks import IntegrityChecker
from .keepalives import Keepalives
from .link_quality import LinkQuality
from .local_store import LocalStore
from .outbound import OutboundConnector
from .relay import Relay, join_relay
from .snapshots.service import SnapshotService
from .time_and_random import Environment
from .write_trace import WriteTrace

Notification = (
    Invalidated | MemberChanged | NewChanges | NewEvents | ServeRequest | ShardChanges | ShardRolesChanged
)
"""The effects that `Runtime.subscribe` can deliver."""
N = TypeVar("N", bound=Notification)

LAG_DECAY = 0.9
"""The factor by which the reported event loop lag decays per tick, or per heartbeat interval if ticks are rarer."""


class Halted(Exception):
    """The daemon must exit, and must not be restarted unchanged. The message is for the operator."""

    def __init__(self, message: str, reason: CloseReason) -> None:
        super().__init__(message)
        self.reason = reason


class Runtime:
    """Connects a node's core to the network, the disk and clients. `nursery` runs its links and dials."""

    defers_deadline = True
    """Whether a turn of only `PLAIN_WRITES` leaves reading the core's deadline to the turn that ends its commit.

    Reading it is a tenth of a lone write's work. Tests turn this off to compare the results.
    """

    def __init__(
        self,
        node: Node,
        keys: Ed25519Keys,
        data_dir: DataDir,
        contexts: TlsContexts,
        reader: StoreReader,
        environment: Environment,
        log: Log,
        nursery: trio.Nursery,
    ) -> None:
        self.keys, self.data_dir, self.contexts = keys, data_dir, contexts
        self.core, self.node = node, node.queries
        """`core` is the state machine that handles inputs. `node` is its query interface for all other code."""
        self.environment, self.log, self.reader, self._nursery = environment, log, reader, nursery
        self.root_store, self.memory = LocalStore(self, node, reader), reader.memory
        self.committer: Committer | None = None
        self.integrity_checker: IntegrityChecker | None = None
        self.losses = DataLossLog(data_dir, log)
        self.disk = DiskHealth(data_dir.path, log, trio.current_time)
        self.write_trace = WriteTrace(
            keys.node_id,
            lambda: self.node.time_ms(environment.now()),
            lambda: bool(self.node.root_store.filling_error),
            self.memory.trace_bytes,
        )
        self.dialer = OutboundConnector(self, self.node, keys, contexts, environment, log)
        self.foreign_dials = ForeignDials(
            log,
            trio.current_time,
            lambda: not (self.node.members or self.node.root_store.completeness.awaits_first_sync),
            has_secret=bool(self.node.config.secret_id),
        )
        self.faults: FaultInjector | None = None
        """The fault injector, which is set only in tests: see fault_injection.py."""
        self.links: dict[LinkId, Link] = {}
        self._link_quality = LinkQuality(trio.current_time)
        self.traffic = TrafficCounters()
        self.bulk = BulkTransport(self)
        self.relay = Relay(self)
        self.blobs = BlobService(self, reader)
        self.snapshots = SnapshotService(node.components, self.bulk, reader, keys, self.dispatch)
        self.stopped = trio.Event()
        self.should_restart = False
        self.first_sync = trio.Event()
        self.first_sync_from: NodeId | None = None
        self.batch = InputBatch(self._end_turn, environment.now)
        self.read_loop = ReadLoop(self.batch)
        self.poller_fds = [self.read_loop.fileno()]
        """The epoll descriptors of the links and of each frontend's poll loop."""
        self.last_turn_s = 0.0
        self.after_turn: list[Callable[[], None]] = []
        """Callbacks for the end of each turn. The socket frontend uses one to flush its buffered responses."""
        self.attach_remote_client: (
            Callable[
                [socket.socket, tuple[int, ...], ClientIdentity, str, Callable[[], None]], RequestError | None
            ]
            | None
        ) = None
        """Passes a remote client's connection to the local socket frontend. None if that frontend is not running."""
        self.on_durable: list[Callable[[tuple[Stage, ...]], None]] = []
        """Called when rows have become durable, before the core is notified."""
        self.on_effects: list[Callable[[list[Effect]], None]] = []
        """Called with the effects of each turn before they are performed. Peer messages are queued, but unsent."""
        self._subscribers: defaultdict[type, list[Callable[[Any], None]]] = defaultdict(list)
        self.lag_ms = 0.0
        self._turn: Turn | None = None
        self._is_busy = False
        """Whether the core is handling an input or effects are being performed. New inputs are queued meanwhile.

        It stays true after an exception, so that a possibly inconsistent node handles, stores and sends nothing
        more.
        """
        self._pending_inputs: deque[Input] = deque()
        """Inputs that were dispatched while the runtime was busy. The core handles them next."""
        self._stages: list[Stage] = []
        self._has_only_plain_writes = True
        """Whether all inputs since the last turn ended are `PLAIN_WRITES`."""
        self._to_flush: dict[Link, None] = {}
        self._sleep = trio.CancelScope()
        self._last_link_id = 0
        self.keepalives = Keepalives(node, self.links, lambda: self._sleep.deadline)
        self.node.set_tcp_ack_source(self._tcp_ack_state)
        node.components.replica.progress.report = reader.progress.report = self.keepalives.send_if_late
        self._perform: dict[type, Callable[[Any], None]] = {
            Reply: self._reply,
            Stage: self._stage,
            Dial: lambda effect: self._nursery.start_soon(self.dialer.dial, effect),
            FetchBlock: lambda effect: nursery.start_soon(self.snapshots.fetch, effect),
            DialBulk: self.bulk.on_dial_requested,
            OpenRelay: self.relay.open,
            JoinRelay: lambda effect: nursery.start_soon(join_relay, self, effect),
            Disconnect: self._disconnect,
            MemberChanged: self._member_changed,
            Synced: self._synced,
            EntriesFetched: self.write_trace.on_fetched,
            EntrySuperseded: self.write_trace.on_superseded,
            StoreAltered: self._store_altered,
            Invalidated: self._notify,
            NewChanges: self._notify,
            NewEvents: self._notify,
            ServeRequest: self._notify,
            ShardChanges: self._notify,
            ShardRolesChanged: self._notify,
            EmitLog: lambda line: log.event(line.event, **dict(line.fields)),
            InstallCertificates: lambda effect: self._nursery.start_soon(self._install_certificates, effect),
            Shutdown: lambda _: self.stopped.set(),
            Restart: lambda _: self.restart(),
            Halt: lambda halt: self._nursery.start_soon(raise_fatal, Halted(halt.message, halt.reason)),
        }

    def dispatch(self, input_: Input) -> None:
        """Pass an input to the core, and perform its effects: immediately, or when the open batch ends."""
        if type(input_) not in PLAIN_WRITES:
            self._has_only_plain_writes = False
        if self._is_busy:
            self._pending_inputs.append(input_)
            return
        self._is_busy = True
        self._turn = self._turn or self.core.begin(self.batch.now())
        self.core.handle_input(self._turn, input_)
        self._is_busy = False
        if not self.batch.is_open:
            self._end_turn()

    @property
    def is_busy(self) -> bool:
        """Whether effects are being performed, so that a dispatched input would get a later turn of its own."""
        return self._is_busy

    def subscribe(self, effect_type: type[N], callback: Callable[[N], None]) -> None:
        """Call `callback` with each effect of `effect_type`. Callbacks run in the order in which they subscribed."""
        self._subscribers[effect_type].append(callback)

    def start_task(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a background task until the daemon stops."""
        self._nursery.start_soon(task)

    def unsubscribe(self, effect_type: type[N], callback: Callable[[N], None]) -> None:
        """Cancel a subscription made with `subscribe`."""
        self._subscribers[effect_type].remove(callback)

    @property
    def nursery(self) -> trio.Nursery:
        """The nursery for tasks that run until the node stops."""
        return self._nursery

    def open_shard_store(self, replica: ShardReplica) -> LocalStore:
        """Return a new `LocalStore` for this node's replica of a shard."""
        return LocalStore(self, self.core, self.reader, replica)

    @property
    def turn(self) -> Turn | None:
        """The turn that the core is handling, or None between turns."""
        return self._turn

    @property
    def is_batching(self) -> bool:
        """Whether a dispatched input would be handled immediately, in a turn that stays open afterwards."""
        return self.batch.is_open and not self._is_busy

    def open_turn(self) -> Turn:
        """Return the current turn, and begin it if no input has done so yet."""
        self._turn = self._turn or self.core.begin(self.batch.now())
        return self._turn

    @property
    def staged_bytes(self) -> int:
        """The size of all rows that wait for the disk, including those of the current turn."""
        return self.core.components.replica.backlog.staged_bytes

    def send_keepalive(self) -> None:
        """Send a keepalive to all peers immediately, for use while a long request delays the heartbeats."""
        if not self._is_busy:
            self.keepalives.send()

    def _end_turn(self) -> None:
        """Perform the current turn's effects, then flush the buffered output to the store, peers and clients."""
        if self._turn is None or self._is_busy:
            return
        turn, self._turn = self._turn, None
        self._is_busy = True
        self._perform_all(self.core.finish(turn))
        self._is_busy, self.last_turn_s = False, turn.now.mono_s
        # Peers come first, because the store's thread competes for the interpreter once it has a commit.
        to_flush, self._to_flush = self._to_flush, {}
        for link in to_flush:
            link.flush()
        assert self.committer is not None
        for stage in self._stages:
            self.disk.on_submitted(stage.commit_number)
            self.committer.submit(stage)
        can_defer = self._stages and self._has_only_plain_writes and self.defers_deadline
        self._stages, self._has_only_plain_writes = [], True
        self.flush_clients()
        if can_defer:
            return
        deadline_s, wake_s = self.core.deadline_s, self._sleep.deadline
        # A wake-up that is already due stays, because the event loop's lag is measured from it.
        if deadline_s < wake_s or turn.now.mono_s < wake_s < deadline_s:
            self._sleep.deadline = deadline_s

    def flush_clients(self) -> None:
        """Run the `after_turn` callbacks. A task that responds to a client outside a turn must call this."""
        for flush in self.after_turn:
            flush()

    def _perform_all(self, effects: list[Effect]) -> None:
        """Perform `effects`, then handle the inputs that were queued meanwhile and perform their effects too.

        Peer messages are queued first, so that the other effects can send keepalives without overtaking them.
        """
        while True:
            for effect in effects:
                if type(effect) is Send:
                    self._send(effect)
            for listener in self.on_effects:
                listener(effects)
            for effect in self.core.components.replica.progress.track(effects):
                if type(effect) is not Send:
                    self._perform[type(effect)](effect)
            if not self._pending_inputs:
                return
            effects = self.core.handle(self._pending_inputs.popleft(), self.environment.now())

    async def tick_forever(self) -> None:
        """Dispatch a `Tick` whenever the core's deadline is reached, and measure the event loop's lag."""
        while True:
            due_s, slept_s = self.core.deadline_s, trio.current_time()
            with trio.CancelScope(deadline=due_s) as self._sleep:
                await trio.sleep_forever()
            late_ms = max(0.0, trio.current_time() - self._sleep.deadline) * 1000
            intervals = max(1, round((trio.current_time() - slept_s) / self.node.config.heartbeat_s))
            self.lag_ms = max(late_ms, self.lag_ms * LAG_DECAY**intervals)
            self.core.components.lag_ms = round(self.lag_ms)
            if self.core.deadline_s <= trio.current_time():  # the timer may have been cancelled meanwhile
                self.dispatch(Tick())

    def on_commit_outcome(self, outcome: CommitOutcome) -> None:
        """Handle the success or failure of a group commit, and notify the core. Runs in the main thread."""
        if self.committer is None:
            return  # the runtime is closed, so nothing waits for the outcome
        match outcome:
            case CommitDurable(stages, changes, segment, sync_s):
                self.disk.on_durable(changes.size, sync_s)
                self.disk.on_finished(stages[-1].commit_number)
                self.reader.on_durable(changes, segment, is_bulk=bool(self.node.root_store.filling_error))
                for listener in (self.write_trace.on_durable, self.blobs.on_durable, *self.on_durable):
                    if changes.row_count > GROUP_ROWS_MAX:
                        self.keepalives.send_if_late()
                    listener(stages)
                if self.node.shards.placed and changes.size > ROOM_CHECK_BYTES:
                    self.report_disk()
                self.dispatch(Durable(stages[-1].commit_number))
            case CommitFailed(why, size):
                self.disk.on_commit_failed(size, why, self._free_page_bytes())
                self.committer.acknowledge_failure()
                self.dispatch(PersistFailed(why))
                self.report_disk()
            case JournalApplied(segment):
                self.reader.on_applied(segment)
            case JournalStalled(why):
                self.disk.on_journal_stalled(why, self._free_page_bytes())
            case StoreFailed(error):
                self._nursery.start_soon(raise_fatal, error)

    def measure_disk(self, free_page_bytes: int | None = None) -> DiskState:
        """Return the present state of the disk. The core's view of it may be as old as the last report."""
        return self.disk.measure(
            has_lost_commits=bool(self.losses.incidents), free_page_bytes=free_page_bytes
        )

    def report_disk(self) -> None:
        """Tell the core if the state of the disk has changed, because it limits what the stores may claim."""
        reported = self.node.disk.state
        free_page_bytes = (
            self._free_page_bytes() if self.node.shards.placed or reported.unwritable_reason else None
        )
        self.disk.clear_error_if_space_was_freed(free_page_bytes or 0)
        state = self.measure_disk(free_page_bytes)
        if state.needs_reserve and self.committer is not None:
            self.committer.check_space()
        if state != reported:
            self.dispatch(DiskChecked(state))

    def _free_page_bytes(self) -> int:
        total_bytes, used_bytes = self.store_bytes()
        return total_bytes - used_bytes

    @property
    def corrupt_keys(self) -> set[FullKey]:
        """The keys whose rows are corrupt, in the root store or in a shard replica."""
        return self.reader.all_corrupt_keys()

    def store_bytes(self) -> tuple[int, int]:
        """Return (total bytes, bytes in use) of the database."""
        return self.reader.sizes()

    def close(self) -> None:
        """Write the queued commits and close the store, without sending responses. Call after all tasks have
        exited.

        Re-raises the store's fatal error, if it had one.
        """
        committer, self.committer = self.committer, None
        if committer is not None:
            committer.close()

    # Effects

    def _send(self, send: Send) -> None:
        for link_id in send.links:
            link = self.links.get(link_id)
            if link is None:
                continue
            self._to_flush[link] = None
            if not link.send(send.frame, bulk=send.bulk):
                self.abort_link(
                    link_id,
                    ProtocolViolation(CloseReason.STUCK, "the peer is not reading the data sent to it"),
                )

    def _reply(self, reply: Reply) -> None:
        assert callable(reply.ref)
        reply.ref(reply.outcome)

    def _stage(self, stage: Stage) -> None:
        self._stages.append(stage)

    def _disconnect(self, effect: Disconnect) -> None:
        link = self.links.pop(effect.link, None)
        self.bulk.on_link_down(effect.link)
        self.relay.on_link_down(effect.link)
        if link is not None:
            self.log.event(
                "link.cut", link=str(effect.link), reason=effect.reason.value, detail=effect.detail
            )
            link.close(
                effect.final_frame + close_frame(self.keys, effect.reason, effect.detail, effect.proof)
            )

    def _member_changed(self, change: MemberChanged) -> None:
        node = node_text(change.node)[:8]
        self.log.event(f"member.{change.state}", member=change.name, id=node, why=change.reason)
        if self.faults is not None:
            self.faults.refresh()  # the member's address may have changed
        self._notify(change)

    def _synced(self, synced: Synced) -> None:
        self.log.event("sync.complete", peer=node_text(synced.node)[:8], rows=str(synced.rows))
        if not self.first_sync.is_set():
            self.first_sync_from = synced.node
            self.first_sync.set()
        if synced.is_source_complete:
            self.losses.on_synced()
            self.report_disk()

    def _store_altered(self, altered: StoreAltered) -> None:
        """Handle a mismatch between the stored rows and their digests: record data loss, and check the database."""
        self.reader.on_altered()
        self.blobs.on_entries_lost()
        wall_ms, has_members = self.environment.now().wall_ms, self.node.root_store.collections.has_rows
        on_checked = self.losses.on_altered(altered, self.corrupt_keys, wall_ms, has_members=has_members)
        if self.integrity_checker is not None:
            self.integrity_checker.request(on_checked, force=True)

    def _notify(self, effect: Notification) -> None:
        for callback in self._subscribers[type(effect)]:
            callback(effect)

    async def _install_certificates(self, effect: InstallCertificates) -> None:
        if await install_certificates(effect, self.data_dir, self.keys, self.contexts, self.log):
            self.dispatch(CertificatesInstalled())

    def restart(self) -> None:
        # A node that was asked to stop must not restart itself.
        self.should_restart = not self.node.is_leaving
        self.stopped.set()

    # Links

    def abort_link(self, link_id: LinkId, violation: ProtocolViolation) -> None:
        """Close a link because of a protocol violation that the I/O layer detected, and notify the core."""
        self.node.close_counts[violation.reason] += 1
        self._disconnect(Disconnect(link_id, violation.reason, violation.detail))
        self.dispatch(LinkDown(link_id, violation.detail))

    def _tcp_ack_state(self, link_id: LinkId) -> TcpAckState | None:
        """Return a link's TCP acknowledgement state, and sample its quality. The core calls this for silent links."""
        if (link := self.links.get(link_id)) is None:
            return None
        self._link_quality.record(link.peer, link.path_stats())
        return link.ack_state()

    def degraded_paths(self) -> dict[NodeId, str]:
        """Return a description of the problem for each peer whose network path is slow or lossy."""
        for link in self.links.values():
            self._link_quality.record(link.peer, link.path_stats())
        return self._link_quality.degraded_paths()

    def inject_faults(self, sock: trio.socket.SocketType, peer: NodeId | None, dialled: str | None) -> None:
        """Register a socket with the fault injector, if there is one.

        Faults are selected by the address in the peer's member record, or by `dialled` if the peer is unknown.
        """
        if self.faults is None:
            return

        def address() -> str | None:
            member = self.node.members.get(peer) if peer is not None else None
            return member.record.address if member is not None else dialled

        self.faults.watch(sock, address)

    def hello(self, *, probe: bool = False) -> Hello:
        """Return this node's HELLO handshake message for a new connection."""
        return make_hello(self.node, self.keys, self.environment, probe=probe)

    async def run_link(
        self, stream: TlsStream, handshake: HandshakeResult, dialled: str | None, *, seed: bool
    ) -> None:
        """Serve a link from the end of its handshake until it closes.

        `dialled` is the address that this node dialled, or None for an incoming connection.
        """
        if handshake.established.probe:
            await lingering_close(stream, b"")
            return
        self._last_link_id += 1
        link_id = LinkId(self._last_link_id)
        peer = handshake.established.peer
        link = Link(
            link_id, peer, stream, handshake.decoder, handshake.early_frames, self.traffic, self.read_loop
        )
        self.links[link_id] = link
        self.log.event("link.up", link=str(link_id), peer=node_text(peer)[:8])
        self.dispatch(LinkUp(link_id, handshake.established, dialled, seed, credential_of(stream)))
        if link_id in self.links:
            self.bulk.on_link_up(link_id, handshake.established, dialled)
            self.blobs.on_link_up()
        peer_close = await link.run(self._receive, self.abort_link)
        self.links.pop(link_id, None)
        self.bulk.on_link_down(link_id)
        self.relay.on_link_down(link_id)
        if peer_close is not None:
            self.log.event("link.down", link=str(link_id), why=peer_close.detail)
            self.dispatch(LinkDown(link_id, peer_close.detail, peer_close.reason, peer_close.proof))

    def _receive(self, link_id: LinkId, envelopes: tuple[bytes, ...]) -> None:
        if self.faults is not None:
            self.faults.on_received(envelopes)
        self.dispatch(Received(link_id, envelopes))


async def raise_fatal(error: BaseException) -> None:
    """Raise `error` from a task, to stop the daemon.

    If the store's callback raised it directly, trio would treat it as an internal error of trio.
    """
    raise error
