"""A simulated cluster whose claims are judged, with the faults that leave a node without some of its data."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count

from msgspec.structs import replace

from peernode.protocol.core.disk import DiskState
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import DiskChecked, Put
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, DEFAULT_KEYSPACE
from peernode.protocol.lifecycle.removal import ForgetMember
from peernode.protocol.outcomes import Written
from peernode.protocol.recovery.write_gate import LOCATION_META_KEY
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.store_wiring import StoreComponents
from peernode.protocol.types import FullKey, NodeId, node_text
from peernode.store.changes import Changes

from ..cluster.checks import require
from ..cluster.fakes import Disk, FakeKeys
from .checks import VALUE
from .claims import ClaimChecks
from .damaged_disk import damage
from .network import Machine
from .questions import Question, WaitingClient
from .simulation import NAME, SETTLE_S, ShardCluster, ignore
from .truth import ROOT, Truth

ROOT_VALUE = b"shared"
PATIENT_S = 3600.0
"""How long the planner waits for new and lost members, so that only a replacement inherits replicas."""


class ClaimCluster(ShardCluster):
    """Runs the planner. The machines named in `joiners` are no members until `join` is called."""

    def __init__(self, names: str, replicas: int, shards: int = 1, seed: int = 0, joiners: str = "") -> None:
        super().__init__(names + joiners, replicas, shards, seed)
        for machine in self.machines:
            machine.config = replace(machine.config, shard_join_s=PATIENT_S, shard_lost_s=PATIENT_S)
            machine.location = b"home"
        self.machines, self.joiners = self.machines[: len(names)], self.machines[len(names) :]
        self.has_planner = True
        self.full_disks: set[Machine] = set()
        self.has_reserves = seed % 2 == 1
        self._disguised: set[Machine] = set()
        """The machines that were given an old copy that they could not recognize."""
        self.predecessors: dict[Machine, NodeId] = {}
        self.truth = Truth(self, shards)
        self.claims = ClaimChecks(self)
        self.observers += [self.truth, self.claims]
        self._questions: list[Question] = []

    # What the nodes say

    def running(self) -> list[Machine]:
        return [it for it in self.machines if it.node]

    def serving(self, machine: Machine, store: int) -> StoreComponents | None:
        """Return the store of a running node to which its clients' reads go, if it has one."""
        if store == ROOT:
            return machine.node.components
        return replica.components if (replica := self.ready(machine, store)) else None

    def assigned(self, machine: Machine, shard: int) -> list[NodeId]:
        return machine.node.queries.shards.map.assigned((self.definition.id, shard))

    def primary(self, machine: Machine, shard: int = 0) -> Machine | None:
        """Return the running machine to which a node would send a write."""
        servers = machine.node.queries.shards.map.servers((self.definition.id, shard)) if machine.node else []
        return next((it for it in self.running() if [it.id] == servers[:1]), None)

    # Clients

    def write(self, machine: Machine, store: int, on_written: Callable[[FullKey], None] = ignore) -> FullKey:
        """Write a new key to a machine's own copy of a store."""

        def on_response(outcome: object) -> None:
            if isinstance(outcome, Written):
                self.truth.on_acknowledged(store, key)
                on_written(key)

        key = (DEFAULT_ID if store == ROOT else self.definition.id, b"c%d." % next(self._serials))
        self.note("write", machine, store, key[1])
        self._put(machine, store, key, on_response)
        return key

    def _put(self, machine: Machine, store: int, key: FullKey, on_response: Callable[[object], None]) -> None:
        if store == ROOT:
            self.handle(machine, Put(on_response, DEFAULT_KEYSPACE, key[1], ROOT_VALUE))
        else:
            self.submit(machine, store, Put(on_response, NAME, key[1], VALUE))

    def ask(self, machine: Machine) -> Question:
        self._questions.append(Question(self, machine))
        return self._questions[-1]

    # Faults

    def on_change(self) -> None:
        """Record that a fault has begun or ended."""
        self.now_s += 1e-6
        self.truth.changed_s = self.now_s

    def boot(self, machine: Machine, *, is_first: bool = False) -> None:
        if machine.node is None:
            self.on_change()
            self.claims.on_boot(machine)
            super().boot(machine, is_first=is_first)
            self._report_disk(machine)

    def crash(self, machine: Machine) -> None:
        self.on_change()
        super().crash(machine)

    def cut(self, one: Machine, *others: Machine) -> None:
        self.on_change()
        super().cut(one, *others)

    def hold(self, sender: Machine, receiver: Machine, item_type: type) -> None:
        self.on_change()
        super().hold(sender, receiver, item_type)

    def slow_down(self, receiver: Machine, *senders: Machine) -> None:
        self.note("slow", receiver, senders)
        self.on_change()
        self.slow_links |= {(it, receiver) for it in senders}

    def fill_disk(self, machine: Machine) -> None:
        """Make commits fail: those that add user data if the disks have reserves, or else all, as under a quota."""
        self.note("full disk", machine)
        self.on_change()
        self.full_disks.add(machine)
        machine.fails_commit = lambda stage: not self.has_reserves or Changes([stage]).adds_user_data()
        self._report_disk(machine)

    def _report_disk(self, machine: Machine) -> None:
        state = DiskState()
        if machine in self.full_disks:
            state = DiskState(recent_error="disk full")
            if self.has_reserves:
                state = DiskState(
                    recent_error="disk full", lacks_space=True, needs_reserve=True, room_bytes=0
                )
        if machine.node:
            self.handle(machine, DiskChecked(state))

    def corrupt(self, machine: Machine, store: int, key: FullKey) -> None:
        self.note("corrupt", machine, key[1])
        self.on_change()
        self.truth.damaged.add(key)
        damage(self.truth.disk_of(machine, store), key)

    def join(self) -> None:
        """Start all new members at once."""
        joiners, self.joiners = self.joiners, []
        self.machines += joiners
        for machine in joiners:
            self.boot(machine)

    def restore(self, machine: Machine, backup: Disk | None, *, is_recognizable: bool = True) -> None:
        """Stop a node and give it an old copy or an empty disk. A snapshot of a whole disk is not recognizable."""
        self.replace_disk(machine, backup and backup.copy())
        is_disguised = backup is not None and not is_recognizable
        self._disguised |= {machine} if is_disguised else set()
        self.note("disguised" if is_disguised else "recognizable", machine)
        machine.location = backup.get_meta(LOCATION_META_KEY) if is_disguised else self.rng.randbytes(4)
        self.truth.on_disk_replaced(machine, is_recognizable=is_recognizable)
        self.claims.on_disk_replaced(machine, backup and machine.disk)

    def replace_member(self, machine: Machine) -> None:
        """Start a new member with the name and address of one that is gone for good."""
        self.restore(machine, None)
        self.note("replace", machine)
        self.predecessors[machine] = machine.id
        machine.keys = FakeKeys(self.authority, f"new {machine.name}")
        machine.id = machine.keys.node_id
        self.boot(machine)

    def heal(self) -> None:
        self.on_change()
        self.full_disks = set()
        super().heal()
        for machine in self.machines:
            self._report_disk(machine)

    # Time

    def begin_step(self) -> None:
        self.truth.on_step()
        self.claims.on_step()
        self._questions = [it for it in self._questions if not it.is_void]
        for question in self._questions:
            question.on_step()
        super().begin_step()

    def rollbacks_found(self) -> list[int]:
        """Count how often each machine with a disguised old copy has found that out.

        That can happen long after the restore, if the only evidence is a row beyond a gap in the sequence numbers.
        """
        return [
            it.node.components.write_gate.store_id_resets for it in self.running() if it in self._disguised
        ]

    def write_continuously(self, steps: int) -> None:
        """Check that all nodes stay healthy while rows take a step to arrive, so that stores always lack some."""
        self.claims.is_steady, self.claims.known_rollbacks = True, self.rollbacks_found()
        for _ in range(steps):
            self.begin_step()
            self.slow_links = {(one, other) for one in self.machines for other in self.machines}
            late = {lane: len(frames) for it in self.machines for lane, frames in self._bulk_lanes(it)}
            for store in self.truth.stores:
                self.write(
                    self.machines[0] if store == ROOT else self.primary(self.machines[0], store), store
                )
            self.drain()
            self._deliver_only(late)
        self.claims.is_steady, self.slow_links = False, set()

    def _bulk_lanes(self, machine: Machine) -> Iterator[tuple[tuple[Machine, int], list]]:
        return (((machine, link), machine.lanes[link, True]) for link in machine.links)

    def _deliver_only(self, counts: dict[tuple[Machine, int], int]) -> None:
        """Let the first frames of each bulk lane overtake the stall."""
        for (machine, link), frames in counts.items():
            for _ in range(frames):
                machine.lanes[link, False].append(replace(machine.lanes[link, True].popleft(), bulk=False))
        self.drain()

    # The end of a schedule

    def settle_claims(self) -> None:
        """End all faults, and check that every node then makes every claim."""
        deadline_s = self.now_s + SETTLE_S
        self.heal()
        self._read_damaged_keys()
        for attempt in count():
            self.advance(1)
            if not (problem := next(self._withheld_claims(), "") or self._refusals()):
                break
            require(self.now_s < deadline_s, f"withheld: {problem}")
            if attempt % 8 == 7:
                self._follow_remedies()

    def _read_damaged_keys(self) -> None:
        """Let the nodes find their corrupt rows, which would otherwise end their health at some later time."""
        for machine in self.machines:
            for disk in (machine.disk, *machine.disk.shards.values()):
                for key in self.truth.damaged:
                    with suppress(CorruptRow):
                        disk.get(*key)

    def _withheld_claims(self) -> Iterator[str]:
        """Describe the true claims that are not made. No survey may come first, because it refreshes the heads."""
        for machine in self.machines:
            root = machine.node.components
            yield from (f"{machine} reports: {it}" for it in self.claims.health_problems(machine))
            for other in self.machines:
                if other is not machine and ((lag := root.sync_receiver.lag(other.id)).ahead or lag.behind):
                    yield f"{machine} is {lag.ahead} ahead of {other}, and {lag.behind} behind"
            for store in self.truth.stores:
                if store != ROOT and not self._is_placed(machine, store):
                    yield f"{machine} sees shard {store} moving"
                if components := self.serving(machine, store):
                    keyspace, time_ms = (
                        DEFAULT_KEYSPACE if store == ROOT else NAME,
                        self.instant(machine).wall_ms,
                    )
                    if isinstance(
                        error := components.key_reader.get(keyspace, b"none", time_ms), RequestError
                    ):
                        yield f"{machine} reports no key as absent: {error.message}"

    def _is_placed(self, machine: Machine, shard: int) -> bool:
        return {it.id for it in self.truth.copies(shard)} == {*self.assigned(machine, shard)}

    def _refusals(self) -> str:
        questions = {it: self.ask(it) for it in self.machines}
        client = WaitingClient(self, self.machines[-1])
        self.drain()
        self.advance()
        client.put()
        self.advance()
        client.wait()
        self.advance(1)
        if client.count != self.placement.replicas - 1:
            return f"WAIT counts {client.count} replicas"
        return next((f"{at} refuses {it.refusals}" for at, it in questions.items() if it.refusals), "")

    def _follow_remedies(self) -> None:
        """Do what `health` tells an operator to: forget replaced members, and write unreadable keys again."""
        for machine in self.machines:
            for old in self.predecessors.values():
                if old in machine.node.queries.members:
                    self.on_change()
                    self.handle(machine, ForgetMember(ignore, node_text(old)))
            for store in self.truth.stores:
                components = self.serving(machine, store)
                for key in sorted(components.completeness.damaged_keys) if components else ():
                    self.on_change()
                    self._put(machine, store, key, ignore)
