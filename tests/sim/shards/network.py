"""Sans-IO nodes with simulated links and disks, in coarse virtual time so that a long schedule is cheap.

Time advances in steps, and each step runs rounds until nothing more can happen. In a round, each node handles the
frames that have arrived and the result of one commit. Each direction of a link has a control lane and a bulk lane,
which keep their own order but may overtake each other.
"""

from collections import deque
from collections.abc import Callable
from itertools import combinations, count
from math import inf
from random import Random
from typing import Protocol

from peernode.protocol.config import Config
from peernode.protocol.core.effects import (
    Dial,
    DialOutcome,
    Disconnect,
    Effect,
    EmitLog,
    Halt,
    Reply,
    Restart,
    Send,
    Stage,
)
from peernode.protocol.errors import CloseReason
from peernode.protocol.features.sharding.replicas.messages import ITEM_REGISTRY, ShardBulk, ShardControl
from peernode.protocol.inputs import (
    DialFailed,
    Durable,
    Input,
    LinkDown,
    LinkUp,
    PersistFailed,
    Received,
    Start,
    Tick,
)
from peernode.protocol.membership.heartbeats.link_pace import PING
from peernode.protocol.node import Node
from peernode.protocol.recovery.write_gate import next_identity
from peernode.protocol.types import Instant, LinkId
from peernode.protocol.versions import PROTOCOL_MAX
from peernode.protocol.wire.envelope import read_header
from peernode.protocol.wire.frames import HEADER
from peernode.protocol.wire.hello import EstablishedLink

from ...unit.fixtures.node import EPOCH_MS, REGISTRY
from ..cluster.checks import require
from ..cluster.fakes import Authority, Disk, FakeKeys
from ..cluster.stored_digests import check_stored_digests

STEP_S = 0.5
ROUND_S = 0.001
ROUNDS_MAX = 400

Reasons = tuple[CloseReason | None, CloseReason | None]
"""Why a link has closed, as each of its ends sees it. None stands for a broken connection."""


class Machine:
    """One member: its disk, its clock, its injected faults, and its node while that runs."""

    def __init__(self, config: Config, authority: Authority) -> None:
        self.config, self.name, self.keys = config, config.name, FakeKeys(authority, config.name)
        self.id = self.keys.node_id
        self.disk, self.location = Disk(), b""
        self.node: Node | None = None
        self.skew_ms = self.lost_links = 0
        self.is_synchronized = False
        self.due_s = self.disk_stalled_until_s = 0.0
        self.fails_commit: Callable[[Stage], bool] | None = None
        self.staged: deque[Stage] = deque()
        self.inbox: list[Input | Callable] = []
        self.links: dict[LinkId, Machine] = {}
        self.lanes: dict[tuple[LinkId, bool], deque[Send]] = {}
        """The frames on their way to this machine, by link and by whether they are bulk frames."""

    def __repr__(self) -> str:
        return self.name


class Observer(Protocol):
    """Sees every event of the simulation."""

    def on_turn(self, machine: Machine, effects: list[Effect]) -> None: ...

    def on_stored(self, machine: Machine, stage: Stage) -> None: ...


class Network:
    """Runs machines, and links every pair that is running and not in `cuts`."""

    def __init__(self, configs: list[Config], rng: Random) -> None:
        self.authority = Authority(rng.randbytes(8))
        self.machines, self.rng = [Machine(config, self.authority) for config in configs], rng
        self.observers: list[Observer] = []
        self.now_s = 100.0
        self.trace: list[tuple[object, ...]] = []
        self.cuts: set[frozenset[Machine]] = set()
        self.holds: set[tuple[Machine, Machine, type]] = set()
        """(sender, receiver, item type): a lane stalls while its first frame has a shard item of that type."""
        self.slow_links: set[tuple[Machine, Machine]] = set()
        """(sender, receiver): the bulk lane stalls, so that heartbeats arrive but no rows of any store."""
        self.has_planner = False
        self.jitter = 0.0
        """The probability that a lane or a disk skips a round."""
        self._link_ids = count(1)

    def note(self, *words: object) -> None:
        self.trace.append((round(self.now_s, 3), *words))

    def instant(self, machine: Machine) -> Instant:
        wall_ms = EPOCH_MS + int(self.now_s * 1000) + machine.skew_ms
        return Instant(self.now_s, wall_ms, machine.is_synchronized)

    # Processes and links

    def boot(self, machine: Machine, *, is_first: bool = False) -> None:
        if machine.node is not None:
            return
        self.note("boot", machine)
        self.now_s += ROUND_S
        now, rng = self.instant(machine), Random(self.rng.random())
        identity, rows = next_identity(machine.disk, now.wall_ms, rng, machine.location)
        machine.disk.apply(rows)
        machine.node = Node(machine.config, machine.keys, machine.disk, rng, identity, now)
        if not self.has_planner:
            machine.node.components.sharding.planner._check_at_s = inf
        others = tuple(it.config.address for it in self.machines if it is not machine)
        self.handle(machine, Start(() if is_first else others[:1]))

    def crash(self, machine: Machine) -> None:
        """Kill a process. Some of its staged commits still reach the disk."""
        self.note("crash", machine)
        for _ in range(self.rng.randint(0, len(machine.staged))):
            self._store(machine)
        check_stored_digests(machine.config.name, machine.disk)
        for other in self.machines:
            self.unlink(machine, other)
        machine.node, machine.inbox, machine.staged = None, [], deque()

    def cut(self, one: Machine, *others: Machine) -> None:
        self.note("cut", one, others)
        for other in others:
            self.cuts.add(frozenset((one, other)))
            self.unlink(one, other)

    def unlink(self, one: Machine, other: Machine, reasons: Reasons = (None, None)) -> None:
        """Close a link and lose its frames. It is established again in the next step."""
        for link in one.links.keys() & other.links.keys() if one is not other else ():
            for end, reason in zip((one, other), reasons, strict=True):
                del end.links[link], end.lanes[link, False], end.lanes[link, True]
                end.lost_links += 1
                end.inbox.append(LinkDown(link, "broken", reason))

    def _link(self, one: Machine, other: Machine) -> None:
        link = LinkId(next(self._link_ids))
        for end, peer in ((one, other), (other, one)):
            end.links[link], end.lanes[link, False], end.lanes[link, True] = peer, deque(), deque()
            run = peer.node.components.identity.run
            established = EstablishedLink(
                peer.id, PROTOCOL_MAX, (1, PROTOCOL_MAX), run, 0, False, (link, b"")
            )
            end.inbox.append(LinkUp(link, established, peer.config.address if end is one else None))

    def hold(self, sender: Machine, receiver: Machine, item_type: type) -> None:
        self.note("hold", sender, receiver, item_type.__name__)
        self.holds.add((sender, receiver, item_type))

    def shed(self, receiver: Machine) -> None:
        """Lose the bulk frames on their way to a machine, as a full send queue does."""
        for link in receiver.links:
            receiver.lanes[link, True].clear()

    def is_stalled(self, sender: Machine, receiver: Machine) -> bool:
        """Return whether a hold has stopped a frame between two machines."""
        lanes = [lane for (link, _), lane in receiver.lanes.items() if receiver.links[link] is sender]
        return any(lane and self._is_held(sender, receiver, lane[0]) for lane in lanes)

    def heal(self) -> None:
        """End all faults of links and disks, and start all machines."""
        self.note("heal")
        self.cuts, self.holds, self.slow_links = set(), set(), set()
        for machine in self.machines:
            machine.fails_commit, machine.disk_stalled_until_s = None, 0.0
            self.boot(machine)

    # Time

    def advance(self, for_s: float = STEP_S) -> None:
        for _ in range(round(for_s / STEP_S)):
            self.begin_step()
            self.drain()

    def until(self, condition: Callable[[], object], within_s: float = 40.0) -> None:
        deadline_s = self.now_s + within_s
        while not condition():
            require(self.now_s < deadline_s, f"progress: a condition did not hold within {within_s:g} s")
            self.advance()

    def begin_step(self) -> None:
        self.now_s = (self.now_s // STEP_S + 1) * STEP_S
        for one, other in combinations([it for it in self.machines if it.node], 2):
            if other not in one.links.values() and frozenset((one, other)) not in self.cuts:
                self._link(one, other)

    def drain(self) -> None:
        require(any(not self.run_round() for _ in range(ROUNDS_MAX)), "progress: the nodes never become idle")

    def run_round(self) -> bool:
        """Give each node its pending inputs, and return whether there were any."""
        self.now_s += ROUND_S
        is_busy = False
        for machine in [it for it in self.machines if it.node]:
            if machine.staged and self.now_s >= machine.disk_stalled_until_s:
                is_busy = True
                self._commit(machine)
            is_busy |= self._receive(machine)
            if machine.node and machine.due_s <= self.now_s:
                machine.inbox.append(Tick())
            if machine.inbox:
                is_busy, inputs, machine.inbox = True, machine.inbox, []
                self.handle(machine, *inputs)
        return is_busy

    def deliver(self, machine: Machine) -> None:
        """Let only one machine handle the frames that are on their way to it."""
        self._receive(machine)
        inputs, machine.inbox = machine.inbox, []
        self.handle(machine, *inputs)

    def _receive(self, machine: Machine) -> bool:
        is_delayed = False
        for (link, _), lane in machine.lanes.items():
            while lane and not self._is_held(machine.links[link], machine, lane[0]):
                if self.rng.random() < self.jitter:
                    is_delayed = True
                    break
                machine.inbox.append(Received(link, (lane.popleft().frame[HEADER.size :],)))
        return is_delayed

    def _is_held(self, sender: Machine, receiver: Machine, send: Send) -> bool:
        if send.bulk and (sender, receiver) in self.slow_links:
            return True
        held = {kind for one, other, kind in self.holds if one is sender and other is receiver}
        return bool(held and held & item_types(send))

    def _commit(self, machine: Machine) -> None:
        if self.rng.random() < self.jitter:
            return
        if machine.fails_commit and machine.fails_commit(machine.staged[0]):
            self.note("failed commit", machine)
            machine.staged.clear()
            check_stored_digests(machine.config.name, machine.disk)
            self.handle(machine, PersistFailed("disk full"))
            return
        size = 1 if machine.fails_commit or self.rng.random() < self.jitter else len(machine.staged)
        stored = [self._store(machine) for _ in range(size)]
        machine.inbox.insert(0, Durable(stored[-1].commit_number))

    def _store(self, machine: Machine) -> Stage:
        stage = machine.staged.popleft()
        machine.disk.apply(stage.rows)
        for observer in self.observers:
            observer.on_stored(machine, stage)
        return stage

    # Turns

    def handle(self, machine: Machine, *inputs: Input | Callable) -> None:
        """Run one turn of a node. A function among the inputs is called with the turn."""
        node = machine.node
        turn = node.begin(self.instant(machine))
        for input_ in inputs:
            if callable(input_):
                input_(turn)
            else:
                node.handle_input(turn, input_)
        effects = node.finish(turn)
        machine.due_s = node.deadline_s
        for observer in self.observers:
            observer.on_turn(machine, effects)
        for effect in effects:
            self._perform(machine, effect)
        if Restart() in effects:
            self.crash(machine)
            self.boot(machine)

    def _perform(self, machine: Machine, effect: Effect) -> None:
        match effect:
            case Send(links, _, is_bulk):
                for link in filter(machine.links.__contains__, links):
                    machine.links[link].lanes[link, is_bulk].append(effect)
            case Stage():
                machine.staged.append(effect)
            case Reply(ref, outcome):
                ref(outcome)
            case Dial(address, node, _, is_probe):
                machine.inbox.append(
                    DialFailed(address, node, DialOutcome.UNREACHABLE, "simulated", is_probe)
                )
            case Disconnect(link, reason, detail, final_frame) if link in machine.links:
                self.note(machine, "disconnects", machine.links[link], detail)
                require(reason.name not in ("MALFORMED", "QUOTA"), f"protocol: {machine} reports: {detail}")
                if final_frame:
                    machine.links[link].inbox.append(Received(link, (final_frame[HEADER.size :],)))
                self.unlink(machine, machine.links[link])
            case EmitLog(event, fields):
                self.note(machine, event, fields)
            case Halt(message):
                require(False, f"protocol: {machine} halts: {message}")


def item_types(send: Send) -> set[type]:
    """Return the types of the shard items in a frame."""
    if send.frame == PING:
        return set()
    header = read_header(send.frame[HEADER.size :]).header
    payload = REGISTRY.decode(REGISTRY.find(header.type, PROTOCOL_MAX), header.payload)
    items = payload.items if isinstance(payload, ShardControl | ShardBulk) else []
    return {ITEM_REGISTRY.find(number, PROTOCOL_MAX).payload for _, _, number, _ in items}
