"""Connects the sans-IO core to real I/O: passes every input to the core, and performs every effect.

Every node runs one `Runtime` on trio, and no node has a special role. The *core* (protocol/node.py) is a state
machine that holds the whole protocol. An *input* is something that has happened, such as a peer's message, a
client's request or a timer. An *effect* is something to do, such as sending a message or committing rows. Peers are
connected by *links*, which are TCP connections with TLS (net/link.py). daemon/serve.py starts the tasks around the
runtime.

`dispatch` does both without awaiting. Under trio nothing else runs in the meantime, so the core needs neither a
lock nor an inbox. Inputs that arise while effects are being performed wait in `_pending_inputs`.

Inputs that arrive together, such as the requests of one socket read, are dispatched within an `InputBatch`. The
core handles them in one *turn*, at one timestamp. They are stored in one commit, and their responses take one write
per socket.

The effects on links and on the disk are performed by peer_links.py and node_disk.py. Work that waits for the network
(dials, links) runs as a task in the nursery, and reports its result as an input.
"""

import socket
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from peernode.protocol.antientropy.snapshot.transfer import FetchBlock
from peernode.protocol.core.effects import (
    Dial,
    Disconnect,
    Effect,
    EmitLog,
    EntriesFetched,
    EntrySuperseded,
    Halt,
    MemberChanged,
    Notification,
    Reply,
    Restart,
    Send,
    Shutdown,
    Stage,
    StoreAltered,
    Synced,
)
from peernode.protocol.core.turn import Turn
from peernode.protocol.errors import CloseReason, RequestError
from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.inputs import (
    ExpireCollection,
    Increment,
    Input,
    SetExpiry,
    Tick,
    WaitUntilDurable,
    Woke,
    WriteKeys,
    WriteMembers,
)
from peernode.protocol.links.bulk_dial import DialBulk
from peernode.protocol.membership.admission.cert_renewal import CertificatesInstalled, InstallCertificates
from peernode.protocol.membership.relays.messages import DialRelayEnd, JoinRelay, OpenRelay
from peernode.protocol.node import Node
from peernode.protocol.types import NodeId, node_text

from ..log import Log
from ..net.tls import TlsContexts
from ..store.reader import StoreReader
from .blob_observer import BlobObserver
from .bulk import BulkTransport
from .certificate_install import install_certificates
from .data_dir import DataDir
from .data_loss_log import DataLossLog
from .fault_injection import FaultInjector
from .input_batch import InputBatch
from .keepalives import Keepalives
from .local_store import LocalStore
from .node_disk import NodeDisk, WriteAccess
from .peer_links import PeerLinks
from .relay import join_relay
from .revocation_watch import RevocationWatch
from .snapshots.service import SnapshotService
from .time_and_random import Environment
from .write_trace import WriteTrace

AttachRemoteClient = Callable[
    [socket.socket, tuple[int, ...], ClientIdentity, str, Callable[[], None]],
    RequestError | Callable[[], bool],
]
"""Hands a remote client's connection to the frontend that serves it.

Returns a refusal, or a function that tells whether the connection owns ephemeral keys.
"""

PLAIN_WRITES = frozenset((WriteKeys, WriteMembers, Increment, SetExpiry, ExpireCollection, WaitUntilDurable))
"""The inputs that set no timer which matters before their commit has ended."""

LAG_DECAY = 0.9
"""The factor by which the reported event loop lag decays per tick, or per heartbeat interval if ticks are rarer."""


class Halted(Exception):
    """The daemon must exit, and must not be restarted unchanged. The message is for the operator."""

    def __init__(self, message: str, reason: CloseReason) -> None:
        super().__init__(message)
        self.reason = reason


class Runtime:
    """Connects a node's core to its `links`, its `disk` and its clients. Without `write_access` it stores nothing."""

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
        open_blobs: Callable[[Runtime, BulkTransport, StoreReader], BlobObserver],
        *,
        write_access: WriteAccess | None = None,
        faults: FaultInjector | None = None,
    ) -> None:
        self.core = node
        """The state machine that handles inputs. No other module uses it."""
        self.node = node.queries
        """The core's query interface, for all other code."""
        self.keys = keys
        self.data_dir = data_dir
        self.reader = reader
        self.memory = reader.memory
        self.environment = environment
        self.log = log
        self.nursery = nursery
        """The nursery for tasks that run until the node stops."""

        self.stopped = trio.Event()
        self.should_restart = False
        """Whether the daemon must start again after it has stopped."""
        self.first_sync = trio.Event()
        """Set when the first sync session of this run is complete."""
        self.first_sync_from: NodeId | None = None
        """The peer with which the first sync session of this run was completed."""

        self.batch = InputBatch(self.notice_suspend, self._end_turn, environment.now)
        self.last_turn_s = 0.0
        """The monotonic time of the last turn."""
        self.lag_ms = 0.0
        """How late the event loop has recently been for the core's deadline."""
        self._woke_s = 0.0
        """When the last suspend of the machine was noticed, so that it is not counted in `lag_ms`."""
        self._turn: Turn | None = None
        self._is_busy = False
        """Whether the core is handling an input or effects are being performed. New inputs are queued meanwhile.

        It stays true after an exception, so that a possibly inconsistent node handles, stores and sends nothing
        more.
        """
        self._pending_inputs: deque[Input] = deque()
        """Inputs that were dispatched while the runtime was busy. The core handles them next."""
        self._stages: list[Stage] = []
        """The commits of the current turn, which are submitted when it ends."""
        self._has_only_plain_writes = True
        """Whether all inputs since the last turn ended are `PLAIN_WRITES`."""
        self._sleep = trio.CancelScope()
        """The wait of `tick_forever`. Its deadline is the time of the next tick."""

        self.after_turn: list[Callable[[], None]] = []
        """Callbacks for the end of each turn. The socket frontend uses one to flush its buffered responses."""
        self.revocation_watch = RevocationWatch(self.node, self.after_turn)
        self.on_effects: list[Callable[[list[Effect]], None]] = []
        """Called with the effects of each turn before they are performed. Peer messages are queued, but unsent."""
        self._subscribers: defaultdict[type, list[Callable[[Any], None]]] = defaultdict(list)
        self.attach_remote_client: AttachRemoteClient | None = None
        """Passes a remote client's connection to the local socket frontend. None if that frontend is not running."""

        self.root_store = LocalStore(self, node, reader)
        self.losses = DataLossLog(data_dir, log)
        self.write_trace = WriteTrace(
            keys.node_id,
            lambda: self.node.time_ms(environment.now()),
            lambda: bool(self.node.root_store.filling_error),
            self.memory.trace_bytes,
        )
        self.links = PeerLinks(self, contexts, faults)
        self.poller_fds = [self.links.read_loop.fileno()]
        """The epoll descriptors of the links and of each frontend's poll loop."""
        self.blobs = open_blobs(self, self.links.bulk, reader)
        """The blob service, as a `BlobObserver`. Higher layers get its full interface from `blob_service`."""
        self.snapshots = SnapshotService(node.components, self.links.bulk, reader, keys, self.dispatch)
        self.keepalives = Keepalives(node, self.links.by_id, lambda: self._sleep.deadline)
        node.components.replica.progress.report = self.keepalives.send_if_late
        reader.progress.report = self.keepalives.send_if_late
        if write_access is not None:
            write_access.integrity_checker.watch_for_damage(node.on_damage)
        # The disk comes after everything that can fail, because nothing would stop its threads then.
        self.disk = NodeDisk(self, write_access)
        self._perform = self._effect_handlers()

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

    def notice_suspend(self) -> None:
        """Tell the core if the machine has been suspended. Call this before serving a request outside a batch."""
        if slept_s := self.environment.take_slept_s():
            self._woke_s = trio.current_time()
            self.dispatch(Woke(slept_s))

    @property
    def is_busy(self) -> bool:
        """Whether effects are being performed, so that a dispatched input would get a later turn of its own."""
        return self._is_busy

    def subscribe[N: Notification](self, effect_type: type[N], callback: Callable[[N], None]) -> None:
        """Call `callback` with each effect of `effect_type`. Callbacks run in the order in which they subscribed."""
        self._subscribers[effect_type].append(callback)

    def unsubscribe[N: Notification](self, effect_type: type[N], callback: Callable[[N], None]) -> None:
        """Cancel a subscription made with `subscribe`."""
        self._subscribers[effect_type].remove(callback)

    def start_task(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run `task` in the background until it returns or the daemon stops.

        When the task returns, the buffered responses to clients are flushed.
        """

        async def run() -> None:
            await task()
            self.flush_clients()

        self.nursery.start_soon(run)

    def restart(self) -> None:
        """Stop the daemon and have it start again, unless it has been asked to stop."""
        self.should_restart = not self.node.is_leaving
        self.stopped.set()

    def fail(self, error: BaseException) -> None:
        """Stop the daemon with a fatal error."""
        self.nursery.start_soon(raise_fatal, error)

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
        self._is_busy = False
        self.last_turn_s = turn.now.mono_s
        # Peers come first, because the store's thread competes for the interpreter once it has a commit.
        self.links.flush()
        for stage in self._stages:
            self.disk.submit(stage)
        can_defer = self._stages and self._has_only_plain_writes and self.defers_deadline
        self._stages = []
        self._has_only_plain_writes = True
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
                    self.links.send(effect)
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
            slept_s = trio.current_time()
            with trio.CancelScope(deadline=self.core.deadline_s) as self._sleep:
                await trio.sleep_forever()
            self.notice_suspend()
            late_ms = max(0.0, trio.current_time() - max(self._sleep.deadline, self._woke_s)) * 1000
            intervals = max(1, round((trio.current_time() - slept_s) / self.node.config.heartbeat_s))
            self.lag_ms = max(late_ms, self.lag_ms * LAG_DECAY**intervals)
            self.core.components.lag_ms = round(self.lag_ms)
            if self.core.deadline_s <= trio.current_time():  # the timer may have been cancelled meanwhile
                self.dispatch(Tick())

    # Effects

    def _effect_handlers(self) -> dict[type, Callable[[Any], None]]:
        """Return the function that performs each type of effect, except for `Send`."""
        nursery = self.nursery
        links = self.links
        log = self.log
        return {
            **dict.fromkeys(Notification.__subclasses__(), self._notify),
            Reply: self._reply,
            Stage: self._stage,
            Dial: lambda effect: nursery.start_soon(links.dialer.dial, effect),
            FetchBlock: lambda effect: nursery.start_soon(self.snapshots.fetch, effect),
            DialBulk: links.bulk.on_dial_requested,
            OpenRelay: links.relay.open,
            DialRelayEnd: lambda effect: nursery.start_soon(links.relay.call_back, effect),
            JoinRelay: lambda effect: nursery.start_soon(join_relay, links, effect),
            Disconnect: links.disconnect,
            MemberChanged: self._member_changed,
            Synced: self._synced,
            EntriesFetched: self.write_trace.on_fetched,
            EntrySuperseded: self.write_trace.on_superseded,
            StoreAltered: self.disk.on_altered,
            EmitLog: lambda line: log.event(line.event, **dict(line.fields)),
            InstallCertificates: lambda effect: nursery.start_soon(self._install_certificates, effect),
            Shutdown: self._shut_down,
            Restart: lambda _: self.restart(),
            Halt: lambda halt: self.fail(Halted(halt.message, halt.reason)),
        }

    def _reply(self, reply: Reply) -> None:
        assert callable(reply.ref)
        reply.ref(reply.outcome)

    def _shut_down(self, shutdown: Shutdown) -> None:
        if not self.stopped.is_set():  # the core repeats the effect
            self._notify(shutdown)
        self.stopped.set()

    def _stage(self, stage: Stage) -> None:
        self._stages.append(stage)

    def _member_changed(self, change: MemberChanged) -> None:
        node = node_text(change.node)[:8]
        self.log.event(f"member.{change.state}", member=change.name, id=node, why=change.reason)
        if self.links.faults is not None:
            self.links.faults.refresh()  # the member's address may have changed
        self._notify(change)

    def _synced(self, synced: Synced) -> None:
        self.log.event("sync.complete", peer=node_text(synced.node)[:8], rows=str(synced.rows))
        if not self.first_sync.is_set():
            self.first_sync_from = synced.node
            self.first_sync.set()
        if synced.is_source_complete:
            self.losses.on_synced()
            self.disk.report()

    def _notify(self, effect: Notification) -> None:
        for callback in self._subscribers[type(effect)]:
            callback(effect)

    async def _install_certificates(self, effect: InstallCertificates) -> None:
        if await install_certificates(effect, self.data_dir, self.keys, self.links.contexts, self.log):
            self.dispatch(CertificatesInstalled())


async def raise_fatal(error: BaseException) -> None:
    """Raise `error` from a task, to stop the daemon.

    If the store's callback raised it directly, trio would treat it as an internal error of trio.
    """
    raise error
