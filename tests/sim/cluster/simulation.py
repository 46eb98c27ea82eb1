"""`Swarm`: a discrete-event simulation of many sans-IO nodes, with faults and invariant checks after every event.

Time is virtual and all randomness comes from the seed, so the same seed gives the same trace in any process.

- Links are ordered streams with a delay.
- A path can be blocked in one or both directions. It then delivers nothing, not even the close of a link, until it
  heals and TCP retransmits. A dial across it times out.
- A crash loses the writes that have not reached the disk. The kernel closes the links and refuses new connections.
  After a power loss, the kernel does not respond either.
- A paused process handles no inputs or timers, while its kernel still accepts connections.

The code under test is the unmodified `peernode.protocol.node.Node`. Mutants are deliberately broken variants of it
that the checks must catch.
"""

import heapq
from collections import Counter
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from itertools import count
from random import Random

from peernode.protocol.core.effects import (
    Dial,
    DialOutcome,
    Disconnect,
    Effect,
    Halt,
    MemberChanged,
    NewChanges,
    NewEvents,
    Reply,
    Restart,
    Send,
    Shutdown,
    Stage,
)
from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import (
    DialFailed,
    Durable,
    Input,
    LinkDown,
    LinkUp,
    PersistFailed,
    Probed,
    Received,
    Start,
    Tick,
)
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.membership.table import MemberState
from peernode.protocol.node import Node
from peernode.protocol.recovery.write_gate import next_identity
from peernode.protocol.types import Instant, LinkId
from peernode.protocol.wire.frames import HEADER
from peernode.protocol.wire.hello import EstablishedLink

from . import faults
from .checks import InvariantChecker, Violation, require
from .fakes import Authority, FakeKeys
from .hosts import LINK_VERSIONS, Host, Pipe, Plan, plan_of
from .membership_checks import MembershipViews
from .stored_digests import check_stored_digests
from .workloads.events import Subscribers
from .workloads.watchers import Watchers

EPOCH_MS = 1_700_000_000_000
NodeFactory = Callable[..., Node]
KILL_DETECTION_S = 1.0
"""The time within which all nodes must declare a killed node dead."""
POLL_S = 0.05
"""The interval at which the simulator polls member states and wait conditions."""
SYN_RETRANSMIT_S = 1.0
"""The delay before the simulated kernel retransmits a lost SYN."""
RETRANSMIT_S = 0.2
"""The initial TCP retransmission delay on an established connection. It doubles with each attempt."""
FINAL_PUBLISH_S = 2.0
"""How long before the end of a simulation every node publishes its final events."""
ROUNDING_S = 1e-9
"""Makes up for rounding when the deadline of a drifting clock is converted to the true time and back."""
HANDSHAKE_S = 5.0
"""How long a dial waits for the peer's handshake once the TCP connection is established."""


class Swarm:
    """One simulation of a cluster. If an invariant fails, `run()` raises a `Violation` that names the seed."""

    def __init__(self, seed: int, plan: Plan | None = None, new_node: NodeFactory = Node) -> None:
        self.seed, self.plan, self._new_node = seed, plan or plan_of(seed), new_node
        self.rng = Random(f"swarm {seed}")
        self.now = 0.0
        self.steps = 0
        self.latency_s = 0.0
        """A delay of every frame, in addition to the random one."""
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()
        self._trace = blake2b(digest_size=16)
        self.authority = authority = Authority(str(seed).encode())
        names = [f"n{i + 1}" for i in range(self.plan.nodes)]
        skews = [self.rng.randint(-self.plan.skew_ms, self.plan.skew_ms) for _ in names]
        self.hosts = {
            name: Host(name, FakeKeys(authority, name), skew) for name, skew in zip(names, skews, strict=True)
        }
        if self.plan.wrong_clock_ms:
            wrong = self.rng.choice(list(self.hosts.values()))
            wrong.skew_ms = self.rng.choice((-1, 1)) * self.rng.randint(20_000, self.plan.wrong_clock_ms)
        self.by_id = {host.keys.node_id: host for host in self.hosts.values()}
        self.blocked: set[tuple[str, str]] = set()
        self.mute: set[tuple[str, str]] = set()
        """The (sender, receiver) paths on which dials succeed but links deliver no frames."""
        self.proxied: set[str] = set()
        """The hosts that accept their connections through a TCP proxy."""
        self._block_apart()
        self.checks = InvariantChecker(self.hosts)
        self.views = MembershipViews(self.hosts, self.reaches)
        self.stats: Counter[str] = Counter()
        self.subscribers = Subscribers(self)
        self.watchers = Watchers(self)

    def run(self) -> str:
        """Simulate the fault period and then the quiet period, checking invariants. Return the trace hash."""
        try:
            self._simulate()
        except (Violation, AssertionError) as error:
            raise Violation(f"{error}\nin {type(self).__name__} with seed {self.seed}") from error
        return self._trace.hexdigest()

    def _simulate(self) -> None:
        self.start()
        faults.schedule(self)
        self._run_until(self.plan.faults_s)
        require(
            self.stats["acked"] >= 0.3 * self.stats["asked"],
            "F1: too few requests succeeded to prove anything",
        )
        self.clear_faults()
        if self.plan.alters:
            self.at(self.plan.quiet_s / 3, lambda: faults.corrupt_row(self))
        self._run_until(self.plan.faults_s + self.plan.quiet_s - FINAL_PUBLISH_S)
        for host in self.hosts.values():
            self.subscribers.publish(host)
        self._run_until(self.plan.faults_s + self.plan.quiet_s)
        self.checks.at_quiet(self.instant, self._true_ms - self.plan.max_clock_error_ms)
        self.subscribers.at_quiet()
        self.watchers.at_quiet()
        self._check_kill_is_detected()

    def _check_kill_is_detected(self) -> None:
        """Kill one node at the end of the run, and check that all others promptly declare it dead (I10)."""
        victim = self.rng.choice(
            [host for host in self.hosts.values() if host.name not in self.plan.outbound_only]
        )
        self.crash(victim)
        observers = [name for name in self.hosts if name != victim.name]
        self.until(
            lambda: all(
                self.views.state(observer, victim.name) is MemberState.DEAD for observer in observers
            ),
            KILL_DETECTION_S,
            f"I10: {victim.name} is not declared dead by all members",
        )

    def start(self) -> None:
        """Boot the first node, which creates the cluster, and schedule the others to join through it."""
        first, *rest = self.hosts.values()
        self.boot(first)
        for host in rest:
            self.at(self.rng.uniform(0, 0.5), lambda h=host: self.boot(h, *self.seeds_of(h)))  # type: ignore[misc]
        self._poll_members()

    def seeds_of(self, host: Host) -> list[str]:
        return [next(iter(self.hosts.values())).address]

    # Time

    def advance(self, for_s: float) -> None:
        self._run_until(self.now + for_s)

    def until(self, condition: Callable[[], bool], within_s: float, otherwise: str) -> float:
        """Advance time until `condition` holds, and return the elapsed seconds.

        Raises a `Violation` with the message `otherwise` after `within_s`.
        """
        began_s = self.now
        while not condition():
            if self.now - began_s >= within_s:
                raise Violation(f"{otherwise} within {within_s:g} s\n{self.views.text()}")
            self.advance(POLL_S)
        return self.now - began_s

    def _poll_members(self) -> None:
        """Check every node's view of the members and save its known peers. Repeats every `POLL_S`."""
        self.views.look(self.now)
        for host in self.hosts.values():
            if host.node is not None and not host.is_paused and host.node.queries.known_peers is not None:
                host.known_peers = host.node.queries.known_peers
        self.at(POLL_S, self._poll_members)

    def at(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (self.now + delay_s, next(self._order), action))

    def _run_until(self, end_s: float) -> None:
        while self._heap and self._heap[0][0] <= end_s:
            self.now, _, action = heapq.heappop(self._heap)
            action()
            self.steps += 1
            require(self.steps < self.plan.steps_max, "L2: the cluster never becomes idle")
            if self.steps % self.plan.full_check_steps == 0:
                self.checks.check_coverage()
        self.now = end_s

    def instant(self, host: Host) -> Instant:
        return Instant(self.now * host.rate, self.wall_ms_of(host), is_synchronized=host.is_synchronized)

    def wall_ms_of(self, host: Host) -> int:
        return EPOCH_MS + int(self.now * host.rate * 1000) + host.skew_ms

    @property
    def _true_ms(self) -> int:
        return EPOCH_MS + int(self.now * 1000)

    def trace(self, *fields: object) -> None:
        self._trace.update(repr((round(self.now, 6), *fields)).encode())

    # Network

    def block(self, *paths: tuple[str, str]) -> None:
        """Block all traffic on the given (sender, receiver) paths."""
        self.trace("block", paths)
        self.blocked.update(paths)

    def unblock(self, *paths: tuple[str, str]) -> None:
        self.trace("unblock", paths)
        self.blocked.difference_update(paths)
        if self.now < self.plan.faults_s:
            self._block_apart()

    def _block_apart(self) -> None:
        if self.plan.apart:
            one, other = self.plan.apart
            self.blocked.update(((one, other), (other, one)))

    def reaches(self, sender: str, receiver: str) -> bool:
        has_power = self.hosts[sender].has_power and self.hosts[receiver].has_power
        return has_power and (sender, receiver) not in self.blocked

    def carries(self, pipe: Pipe, sender: str) -> bool:
        """Return whether a connection now delivers what one of its ends sends."""
        return self.reaches(sender, pipe.other(sender)[0])

    def _acks(self, host: Host, link: LinkId) -> TcpAckState | None:
        return host.acks(link, self.now)

    def _can_connect(self, one: str, other: str) -> bool:
        return self.reaches(one, other) and self.reaches(other, one)

    def clear_faults(self) -> None:
        """Heal all partitions, free all full disks, and resume or restart every node that is not running."""
        self.blocked.clear()
        for host in self.hosts.values():
            host.full = False
            self.resume(host)
            if host.node is None:
                self.boot(host)

    # Processes

    def boot(self, host: Host, *seeds: str) -> None:
        if host.node is not None:
            return
        host.has_power = True
        identity_rng = Random(f"{self.seed} {host.name} {host.boot_count}")
        identity, rows = next_identity(host.disk, self.wall_ms_of(host), identity_rng, host.data_dir_id)
        host.disk.apply(rows)
        host.begin(identity.run)
        config = self.plan.config_of(host.name, host.address)
        random = Random(self.rng.random())
        host.node = self._new_node(config, host.keys, host.disk, random, identity, self.instant(host))
        if self.plan.tells_acks:
            host.node.components.membership.dialer.read_tcp_acks = partial(self._acks, host)
        self.trace("boot", host.name, host.run)
        host.seeds = host.seeds or seeds
        self.subscribers.subscribe(host)
        self.watchers.subscribe(host)
        self.handle(host, Start(host.seeds, known_peers=host.known_peers))

    def crash(self, host: Host, *, power: bool = True) -> None:
        """Kill a node as SIGKILL does. With `power=False`, its machine loses power too.

        A random prefix of the staged commits, possibly all or none, reaches the disk.
        """
        self.stats["crashes"] += 1
        self.trace("crash", host.name, power)
        for stage in list(host.staged)[: self.rng.randint(0, len(host.staged))]:
            self.store(host, stage)
        check_stored_digests(host.name, host.disk)
        host.node = None
        host.has_power, host.is_paused = power, False
        host.inbox.clear()
        for pipe in list(host.pipes.values()):
            self.break_pipe(pipe, "the connection ended", but=host.name)
        host.pipes.clear()

    def pause(self, host: Host) -> None:
        """Pause a node's process, as SIGSTOP does."""
        self.trace("pause", host.name)
        host.is_paused = True

    def resume(self, host: Host) -> None:
        """Resume a paused process, as SIGCONT does, and deliver the inputs that were queued during the pause.

        The inputs are batched at random, and timer ticks may overtake messages.
        """
        if not host.is_paused:
            return
        self.trace("resume", host.name)
        host.is_paused = False
        missed, host.inbox = host.inbox, []
        if self.rng.random() < 0.5:
            missed.sort(key=lambda event: not isinstance(event, Tick))
        at_once = self.rng.randrange(len(missed) + 1)
        for inputs in (missed[:at_once], *([event] for event in missed[at_once:])):
            self.handle(host, *inputs)

    def handle(self, host: Host, *inputs: Input) -> None:
        """Pass a batch of inputs to a node in one turn, and perform the effects. A paused host queues them."""
        node = host.node
        if node is None or not inputs:
            return
        if host.is_paused:
            host.inbox += inputs
            return
        turn = node.begin(self.instant(host))
        for event in inputs:
            node.handle_input(turn, event)
        for effect in node.finish(turn):
            self._perform(host, effect)
        if host.node is not None:
            deadline_s = node.deadline_s if host.rate == 1 else node.deadline_s / host.rate + ROUNDING_S
            self.checks.after_turn(host, deadline_s, self.now, ticked=isinstance(inputs[-1], Tick))
            self._schedule_tick(host, deadline_s)

    def _schedule_tick(self, host: Host, deadline_s: float) -> None:
        due = max(deadline_s, self.now)
        if due < host.tick_due or host.tick_due <= self.now:
            host.tick_due = due
            boot_count = host.boot_count
            self.at(due - self.now, lambda: self._tick(host, boot_count, due))

    def _tick(self, host: Host, boot_count: int, due: float) -> None:
        if host.boot_count == boot_count and host.tick_due == due:
            host.tick_due = float("inf")
            self.handle(host, Tick())

    # Effects

    def _perform(self, host: Host, effect: Effect) -> None:
        match effect:
            case Send():
                for link in effect.links:
                    self._send(host, link, effect.frame, effect.bulk)
            case Restart():
                boot_count = host.boot_count
                self.at(0.001, lambda: self._restart(host, boot_count))
            case Halt(reason):
                raise Violation(f"X1: {host.name} halts: {reason}")
            case Stage():
                host.staged.append(effect)
                self._commit_later(host)
            case Reply(ref, outcome):
                assert callable(ref)
                ref(outcome)
            case Dial():
                self.at(self.rng.uniform(0.001, 0.01), lambda: self._dial(host, host.boot_count, effect))
            case Disconnect(link, fault, _, final_frame):
                pipe = host.pipes.get(link)
                if pipe is not None:
                    self._send_final_frame(pipe, host.name, final_frame)
                    self.break_pipe(pipe, f"hung up: {fault}", but=host.name, cut=effect)
                    host.pipes.pop(link, None)
            case MemberChanged(node, _, state):
                self.views.said.add((host.name, self.by_id[node].name, state))
            case NewEvents():
                self.subscribers.hear(host)
            case NewChanges():
                self.watchers.hear(host)
            case Shutdown():
                self.trace("farewell", host.name)
                self.crash(host)

    def _send_final_frame(self, pipe: Pipe, sender: str, frame: bytes) -> None:
        """Deliver the last frame, if there is one, from a node that is closing the link."""
        if frame:
            name, link = pipe.other(sender)
            other, boot_count = self.hosts[name], self.hosts[name].boot_count
            event = Received(link, (frame[HEADER.size :],))
            self.at(0.0005, lambda: other.boot_count == boot_count and self.handle(other, event))  # type: ignore[func-returns-value]

    def _restart(self, host: Host, boot_count: int) -> None:
        if host.boot_count == boot_count and host.node is not None:
            self.stats["begun_anew"] += 1
            self.crash(host)
            self.boot(host)

    def _send(self, host: Host, link: LinkId, frame: bytes, bulk: bool) -> None:
        pipe = host.pipes.get(link)
        if pipe is None or not pipe.up:
            return  # the link is down, and this node will be notified of that
        queue = pipe.queues[host.name, bulk]
        earliest = queue[-1][0] if queue else self.now
        arrival = max(earliest, self.now + self.latency_s + self.rng.uniform(0.0005, 0.02))
        queue.append((arrival, frame))
        self.trace("send", host.name, pipe.other(host.name)[0], len(frame))
        if len(queue) == 1:
            self.at(arrival - self.now, lambda: self._deliver(host.name, pipe, bulk))

    def _deliver(self, sender: str, pipe: Pipe, bulk: bool, retry_s: float = RETRANSMIT_S) -> None:
        """Deliver the sender's oldest queued frame. If the path is blocked, retry with exponential backoff."""
        if not pipe.up:
            return
        name, link = pipe.other(sender)
        is_clogged = bulk and (self.hosts[sender].is_clogged or self.hosts[name].is_clogged)
        if is_clogged or not self.carries(pipe, sender) or (sender, name) in self.mute:
            self.at(retry_s, lambda: self._deliver(sender, pipe, bulk, 2 * retry_s))
            return
        queue = pipe.queues[sender, bulk]
        _, frame = queue.popleft()
        pipe.arrive(sender, self.now, bulk=bulk, is_acked=self.carries(pipe, name))
        if queue:
            self.at(max(0.0, queue[0][0] - self.now), lambda: self._deliver(sender, pipe, bulk))
        self.handle(self.hosts[name], Received(link, (frame[HEADER.size :],)))

    def break_pipe(
        self, pipe: Pipe, reason: str, but: str | None = None, cut: Disconnect | None = None
    ) -> None:
        """Close a link, and notify each end except the host named `but` as soon as the network allows."""
        pipe.up = False
        for name, link in pipe.ends:
            if name != but:
                event = (
                    LinkDown(link, reason, cut.reason, cut.proof)
                    if cut is not None
                    else LinkDown(link, reason)
                )
                self.at(0.001, lambda n=name, e=event: self._notify_link_down(pipe, n, e))  # type: ignore[misc]

    def _notify_link_down(
        self, pipe: Pipe, name: str, event: LinkDown, retry_s: float = RETRANSMIT_S
    ) -> None:
        host = self.hosts[name]
        if host.pipes.get(event.link) is not pipe:
            return  # this node has crashed, or has closed the link itself
        if not self.carries(pipe, pipe.other(name)[0]):
            self.at(retry_s, lambda: self._notify_link_down(pipe, name, event, 2 * retry_s))
            return
        del host.pipes[event.link]
        self.handle(host, event)

    def _dial(self, host: Host, boot_count: int, dial: Dial, waited_s: float = 0.0) -> None:
        if host.boot_count != boot_count or host.node is None:
            return
        target = self.hosts[dial.address.partition(":")[0]]
        left_s = dial.timeout_s - waited_s
        if target is host:
            self._dial_failed(host, boot_count, dial, DialOutcome.SELF)
        elif not self._can_connect(host.name, target.name) and left_s > SYN_RETRANSMIT_S:
            self.at(SYN_RETRANSMIT_S, lambda: self._dial(host, boot_count, dial, waited_s + SYN_RETRANSMIT_S))
        elif not self._can_connect(host.name, target.name):
            self.at(left_s, lambda: self._dial_failed(host, boot_count, dial, DialOutcome.UNREACHABLE))
        elif target.node is None or target.name in self.plan.outbound_only:
            self._dial_failed(host, boot_count, dial, DialOutcome.REFUSED)
        else:
            answer_s = dial.timeout_s if dial.probe else HANDSHAKE_S
            self._handshake(host, boot_count, dial, target, target.boot_count, self.now + answer_s)

    def _handshake(
        self, host: Host, boot_count: int, dial: Dial, target: Host, target_boot_count: int, until_s: float
    ) -> None:
        """Complete a connected dial once the target process can respond, or fail it as stalled at `until_s`."""
        if host.boot_count != boot_count or host.node is None:
            return
        if target.boot_count != target_boot_count or target.node is None or self.now >= until_s:
            self._dial_failed(host, boot_count, dial, DialOutcome.STALLED)
        elif target.is_paused or not self._can_connect(host.name, target.name):
            self.at(
                POLL_S, lambda: self._handshake(host, boot_count, dial, target, target_boot_count, until_s)
            )
        elif dial.probe:
            self.handle(host, Probed(dial.address, target.keys.node_id, target.run))
        else:
            self._connect(host, target, dial)

    def _dial_failed(self, host: Host, boot_count: int, dial: Dial, outcome: DialOutcome) -> None:
        if host.boot_count == boot_count:
            self.handle(host, DialFailed(dial.address, dial.node, outcome, "simulated", dial.probe))

    def _connect(self, host: Host, target: Host, dial: Dial) -> None:
        mine, theirs = LinkId(next(host.link_ids)), LinkId(next(target.link_ids))
        pipe = Pipe(((host.name, mine), (target.name, theirs)), self.now)
        host.pipes[mine] = target.pipes[theirs] = pipe
        self.trace("link", host.name, target.name)
        dialled_at = self.wall_ms_of(host), mine.to_bytes(16, "big")
        here, there = (
            EstablishedLink(
                end.keys.node_id,
                *LINK_VERSIONS,
                end.run,
                0,
                False,
                dialled_at,
                may_be_proxied=target.name in self.proxied,
            )
            for end in (host, target)
        )
        self.handle(host, LinkUp(mine, there, dial.address, dial.node is None))
        self.handle(target, LinkUp(theirs, here, None))

    # Disk

    def _commit_later(self, host: Host) -> None:
        if not host.committing:
            host.committing = True
            boot_count = host.boot_count
            stalls = self.now < self.plan.faults_s and self.rng.random() < self.plan.disk_stalls
            commit_s = self.rng.uniform(0.1, 2.0) if stalls else self.rng.uniform(0.0005, 0.02)
            self.at(host.sync_s + commit_s, lambda: self._commit(host, boot_count))

    def _commit(self, host: Host, boot_count: int) -> None:
        if host.boot_count != boot_count or host.node is None:
            return
        if host.is_paused:
            self.at(POLL_S, lambda: self._commit(host, boot_count))
            return
        host.committing = False
        group = [host.staged.popleft() for _ in range(self.rng.randint(1, len(host.staged)))]
        if host.full:
            host.staged.clear()
            check_stored_digests(host.name, host.disk)
            self.handle(host, PersistFailed("disk full"))
            return
        for stage in group:
            self.store(host, stage)
        if host.staged:
            self._commit_later(host)
        self.handle(host, Durable(group[-1].commit_number, host.sync_s))

    def store(self, host: Host, stage: Stage) -> None:
        host.disk.apply(stage.rows)
        entries = [row for row in stage.rows if isinstance(row, Entry)]
        self.checks.stored(host, entries, self._true_ms + self.plan.max_clock_error_ms)
