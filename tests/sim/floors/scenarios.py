"""Scripted schedules in which a wrong rule for purging with voters would show."""

from functools import partial
from math import inf

import pytest

from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.clock import JUMP_HOLD_S
from peernode.protocol.commit.messages import Prepare, ReadRequest, Steps
from peernode.protocol.commit.recovery import TxnRecoveries
from peernode.protocol.commit.role_wiring import CommitProtocol
from peernode.protocol.features.primaries.messages import ForwardWrite
from peernode.protocol.features.primaries.unicast import Unicast
from peernode.protocol.inputs import Delete, Put, SetVoters

from ..cluster.checks import require
from .simulation import FloorSwarm


def formed(layout, seed=0):
    return FloorSwarm(seed, layout, faults_s=0).form()


def write(swarm, host, key, value, base=None):
    written = swarm.clients.write(host, key, value, base)
    swarm.until(lambda: written.timestamp or written.has_conflicted, 6.0, f"{key} is not written")
    swarm.advance(0.1)
    return written


def read(swarm, host, key):
    count = len(swarm.clients.reads)
    swarm.clients.read(host, key)
    swarm.until(lambda: len(swarm.clients.reads) > count, 6.0, f"{key} cannot be read")


def delete_others(swarm, host, prefix=b"filler"):
    """Make newer tombstones, and wait until the earlier ones could be purged."""
    for number in range(3):
        write(swarm, host, b"%b %d" % (prefix, number), None)
    swarm.advance(swarm.plan.tombstone_age_s + 1.5)


def delete_and_purge(swarm, key, *hosts):
    write(swarm, hosts[0], key, None)
    delete_others(swarm, hosts[0])
    require(not any((swarm.data, key) in it.disk.entries for it in hosts), f"Q6: {key} is not purged")


def stale_voter_meets_purged_one():
    """A voter that has missed a delete forms a quorum with one that has purged it, before it can sync."""
    swarm = formed("v v v")
    one, two, stale = swarm.hosts.values()
    old = write(swarm, one, b"k", b"old")
    swarm.crash(stale)
    delete_and_purge(swarm, b"k", one, two)
    swarm.crash(two)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reconciler, "reconcile", lambda *_: False)
        swarm.boot(stale)
        swarm.advance(3.0)
        read(swarm, stale, b"k")
        write(swarm, stale, b"k", b"swapped", old.timestamp)
        write(swarm, stale, b"new", b"created", 0)
    swarm.settle()


def voter_learns_an_outcome_late(*, stores_it_first):
    """A voter stores its own copy of a value that the others have deleted and purged since."""
    swarm = formed("v v v")
    one, two, late = swarm.hosts.values()
    if stores_it_first:
        swarm.block((late.name, one.name), (late.name, two.name))
        late.is_clogged = True
        write(swarm, one, b"k", b"old")
        swarm.advance(0.2)
        require(swarm.values_on(late).get(b"k"), "the voter has not stored the value")
    else:
        swarm.clients.write(one, b"k", b"old")
        while not late.disk.records("txn"):
            swarm.advance(0.0002)
    swarm.crash(late)
    swarm.blocked.clear()
    late.is_clogged = False
    swarm.advance(1.0)
    delete_and_purge(swarm, b"k", one, two)
    swarm.boot(late)
    serves_at_s = swarm.now + 1.5  # the first manifest arrives before the peers have fetched the copy
    late.node.components.sync_sender._withholds = lambda _: swarm.now <= serves_at_s
    swarm.settle()


def witness_copies_a_deleted_value(*, waits_in):
    """A stale voter waits in a step of applying a manifest, while the witness's new copy of its value arrives."""
    seed = next(it for it in range(99) if max(FloorSwarm(it, "v v w n").by_id.items())[1].name == "n3")
    swarm = formed("v v w n", seed)
    one, late, witness, successor = swarm.hosts.values()
    swarm.block(*(it for it in swarm.paths_of(late) if it[0] == late.name))
    late.is_clogged = True
    write(swarm, one, b"k", b"old")
    swarm.advance(0.2)
    swarm.crash(late)
    swarm.blocked.clear()
    late.is_clogged = False
    swarm.handle(one, SetVoters(lambda _: None, "data", (one.name, witness.name, successor.name)))
    swarm.advance(4.0)
    delete_and_purge(swarm, b"k", one, witness, successor)
    swarm.block(*swarm.paths_of(witness))
    swarm.boot(late)
    reconciler = late.node.components.sync_receiver.reconciler
    setattr(reconciler, waits_in, lambda *_: False)
    swarm.advance(2.0)
    swarm.unblock((late.name, witness.name), (witness.name, late.name))
    swarm.until(lambda: (swarm.data, b"k") in witness.disk.entries, 8.0, "the witness makes no copy")
    swarm.advance(0.5)
    delattr(reconciler, waits_in)
    swarm.advance(3.0)
    swarm.settle()


def outcome_is_in_doubt():
    """No voter knows the outcome of a commit for longer than tombstones are kept."""
    swarm = formed("v v v n")
    one, *_, coordinator = swarm.hosts.values()
    receive = CommitProtocol.receive

    def without_outcomes(commit, turn, sender, steps):
        receive(commit, turn, sender, Steps([it for it in steps.steps if not is_withheld(it)]))

    def is_withheld(step):
        header = None if isinstance(step, Prepare) else getattr(step, "header", None)
        return header is not None and header.txid.node == coordinator.keys.node_id

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CommitProtocol, "receive", without_outcomes)
        patch.setattr(TxnRecoveries, "begin", lambda *_: None)
        coordinator.is_clogged = True
        write(swarm, coordinator, b"k", b"live")
        swarm.crash(coordinator)
        delete_others(swarm, one)
    coordinator.is_clogged = False
    swarm.settle()


def prepare_is_delayed(*, new_voters=None):
    """A transaction reaches the voters after they have closed its timestamp, but before it is too old."""
    swarm = formed("v n n" if new_voters else "v n")
    voter, *others = swarm.hosts.values()
    slow = others.pop()
    for host in (voter, *others):  # the voters have no floor of their own
        host.node.components.readiness.may_collect = lambda _: False
        host.node.components.transactions.commit.closing.begin = lambda *_: None
    timestamp = slow.node.components.clock.tick(swarm.instant(slow))
    slow.node.components.clock.tick_above = lambda above, _: max(timestamp, above + 1)
    delete_others(swarm, voter)
    if new_voters:
        swarm.handle(voter, SetVoters(lambda _: None, "data", new_voters))
        swarm.advance(0.5)
    write(swarm, slow, b"k", b"live", 0)
    swarm.settle()


def voters_are_replaced_by_force():
    """The old voters are only cut off. They purge later deletes while their successor commits."""
    swarm = formed("v v v n")
    one, two, three, survivor = swarm.hosts.values()
    write(swarm, one, b"gone", b"old")
    delete_and_purge(swarm, b"gone", one, two, three, survivor)
    swarm.block(*swarm.paths_of(survivor))
    swarm.advance(3.0)
    swarm.handle(survivor, SetVoters(lambda _: None, "data", (survivor.name,), force=True))
    swarm.advance(4.0)
    write(swarm, survivor, b"k", b"live")
    acknowledged = len(swarm.clients.writes)
    delete_others(swarm, one, b"cut off")
    for host in swarm.hosts.values():  # a repair would hide the loss, but only while no client writes
        host.node.components.divergence._start_repair = lambda *_: None
    swarm.checks.may_differ = True
    swarm.heal()
    for host in swarm.hosts.values():
        values = swarm.values_on(host)
        require(values.get(b"k") == b"live", f"Q2: {host.name} lacks a commit of the new voters")
        require(b"gone" not in values, f"Q1: a deleted value has returned on {host.name}")
        require(
            all(it.receipt in values for it in swarm.clients.writes[:acknowledged]), "Q2: a receipt is lost"
        )


def floor_rises_during_a_sync():
    """A slow sync with a manifest has yet to send a tombstone when the sender's floor passes it."""
    swarm = FloorSwarm(0, "v n n", faults_s=0, sync_rows_max=1, tombstone_age_s=6.0).form()
    voter, other, stale = swarm.hosts.values()
    write(swarm, voter, b"k", b"old")
    swarm.crash(stale)
    for key in (b"lww %d" % it for it in range(9)):  # these put the stale node behind the horizon
        swarm.handle(voter, Put(lambda _: None, "default", key, b"v"), Delete(lambda _: None, "default", key))
        swarm.advance(0.01)
    swarm.advance(7.0)
    write(swarm, voter, b"k", None)
    for number in range(3):
        write(swarm, voter, b"later %d" % number, None)
    swarm.advance(5.2)
    sender, resumes_s = voter.node.components.sync_sender, swarm.now + 2.8
    sender._withholds = lambda link: link in sender._sessions and swarm.now <= resumes_s
    swarm.block((other.name, stale.name), (stale.name, other.name))
    swarm.boot(stale)
    stale.node.components.sync_receiver._scheduler.timeouts.deadline_s = lambda _: inf
    swarm.advance(4.0)
    swarm.settle()


def row_is_lost():
    """The repair of a row that a disk has lost is not mistaken for the return of a deleted value."""
    swarm = formed("v v v n")
    one, *_, damaged = swarm.hosts.values()
    write(swarm, one, b"k", b"live")
    delete_others(swarm, one)
    swarm.crash(damaged)
    swarm.checks.altered(damaged, (swarm.data, b"k"))
    damaged.disk.lose((swarm.data, b"k"))
    swarm.boot(damaged)
    swarm.advance(15.0)
    swarm.settle()


def lose_row(swarm, host, key):
    swarm.crash(host)
    swarm.checks.altered(host, (swarm.data, key))
    host.disk.lose((swarm.data, key))
    swarm.boot(host)
    swarm.advance(2.0)


def damaged_voter_meets_stale_one():
    """A voter has lost a row below its floor, and restarts again. The only other voter that is up is stale."""
    swarm = formed("v v v")
    damaged, intact, stale = swarm.hosts.values()
    write(swarm, damaged, b"k", b"live")
    write(swarm, damaged, b"gone", b"old")
    swarm.crash(stale)
    delete_and_purge(swarm, b"gone", damaged, intact)
    swarm.crash(intact)
    lose_row(swarm, damaged, b"k")
    swarm.crash(damaged)
    swarm.boot(damaged)
    swarm.boot(stale)
    swarm.advance(4.0)
    swarm.clients.read(stale, b"k")
    swarm.advance(6.0)
    require(b"k" in swarm.values_on(stale), "Q2: a manifest has removed the intact copy")
    swarm.boot(intact)
    swarm.advance(20.0)
    swarm.crash(intact)
    read(swarm, damaged, b"gone")
    swarm.settle()


def only_copy_loses_a_row():
    """A voter without peers has nothing to wait for."""
    swarm = formed("v")
    (voter,) = swarm.hosts.values()
    write(swarm, voter, b"k", b"live")
    swarm.advance(JUMP_HOLD_S)
    delete_and_purge(swarm, b"gone", voter)
    lose_row(swarm, voter, b"k")
    write(swarm, voter, b"new", b"created", 0)


def stale_member_meets_the_witness_first():
    """A witness has purged a delete, and the other members remember it only under the witness's sequence number."""
    seed = next(it for it in range(99) if max(FloorSwarm(it, "v v w n").by_id.items())[1].name == "n3")
    swarm = formed("v v w n", seed)
    one, two, witness, stale = swarm.hosts.values()
    write(swarm, one, b"k", b"old")
    swarm.crash(stale)
    delete_and_purge(swarm, b"k", one, two, witness)
    swarm.block(*(it for it in swarm.paths_of(stale) if witness.name not in it))
    swarm.boot(stale)
    swarm.advance(4.0)
    swarm.settle()


def witness_has_the_only_other_copy():
    """A voter is away while the other one and the witness commit a delete. It returns when the other is down."""
    swarm = formed("v v w")
    one, stale, _ = swarm.hosts.values()
    write(swarm, one, b"k", b"old")
    swarm.crash(stale)
    delete_and_purge(swarm, b"k", one)
    swarm.crash(one)
    swarm.boot(stale)
    swarm.advance(3.0)
    read(swarm, stale, b"k")
    swarm.settle()


def witness_responds_after_its_purge(*, swaps):
    """A stale voter responds to a request and then catches up. The request reaches the witness after its purge."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TxnRecoveries, "begin", lambda *_: None)  # or the purge would have to take under 0.5 s
        swarm = formed("v v w")
    one, stale, witness = swarm.hosts.values()
    version = write(swarm, one, b"k", b"old").timestamp
    swarm.block(*swarm.paths_of(stale))
    swarm.advance(2.0)
    delete_and_purge(swarm, b"k", one)
    held, receive, tick = [], CommitProtocol.receive, CommitProtocol.tick

    def hold(commit, turn, sender, steps):
        if not any(isinstance(it, Prepare | ReadRequest) for it in steps.steps):
            receive(commit, turn, sender, steps)
        elif commit.outbox.me == witness.keys.node_id:
            held.append((sender, steps))

    def release(commit, turn):
        tick(commit, turn)
        while held and commit.outbox.me == witness.keys.node_id and not is_kept():
            receive(commit, turn, *held.pop(0))

    def is_kept():
        return (swarm.data, b"k") in witness.disk.entries

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CommitProtocol, "receive", hold)
        patch.setattr(CommitProtocol, "tick", release)
        one.is_clogged = witness.is_clogged = True
        swarm.unblock(*swarm.paths_of(stale))
        swarm.advance(4.0)
        require(swarm.values_on(stale).get(b"k") == b"old", "the voter is no longer stale")
        swarm.clients.write(stale, b"k", b"new", version) if swaps else swarm.clients.read(stale, b"k")
        swarm.until(lambda: held, 1.0, "the witness is not asked")
        one.is_clogged = witness.is_clogged = False
        swarm.until(lambda: not is_kept(), 4.0, "the witness does not purge")
        swarm.advance(0.9)
    swarm.settle()


def witness_has_missed_a_delete():
    """The witness of the new voters is active, and never got a delete. Its state alone activates no stale voter."""
    swarm = formed("v v w n n")
    one, two, witness, *stale = swarm.hosts.values()
    write(swarm, one, b"k", b"old")
    for host in (witness, *stale):
        swarm.crash(host)
    delete_and_purge(swarm, b"k", one, two)
    swarm.boot(witness)
    swarm.advance(3.0)
    for host in (one, two):
        host.node.components.sync_sender._withholds = lambda _: True
    swarm.clear_faults()
    swarm.advance(3.0)
    for host in stale:  # they ask for the witness's state only once it is active
        swarm.pause(host)
    swarm.handle(one, SetVoters(lambda _: None, "data", (witness.name, *(it.name for it in stale))))
    swarm.advance(2.0)
    swarm.crash(one)
    swarm.crash(two)
    for host in stale:
        swarm.resume(host)
    swarm.advance(8.0)
    swarm.clients.read(stale[0], b"k")
    swarm.advance(1.0)
    swarm.settle()


def acquisition_stalls():
    """A client chooses its token, and stalls while another one takes and frees the lock, and its key is deleted."""
    swarm = formed("v v v")
    one, two, _ = swarm.hosts.values()
    swarm.clients.acquire(one, b"lock", 4.0, releases=True)
    swarm.advance(0.5)
    swarm.clients.acquire(two, b"lock", 0, releases=True)
    swarm.advance(5.0)
    write(swarm, one, b"k", b"v")
    swarm.settle()


def clocks_jump_ahead():
    """All clocks jump past a lease that has only just begun."""
    swarm = formed("v v v")
    one, two, _ = swarm.hosts.values()
    swarm.clients.acquire(one, b"lock", 0, releases=False)
    swarm.advance(0.2)
    for host in swarm.hosts.values():
        host.node.components.value_purger.confirmed_ms = lambda now: now.wall_ms + 60_000
        host.node.components.replica.digests.swept_ms += 60_000
        host.node.components.scrubber.sweep = lambda _: None
    for _ in range(8):
        swarm.advance(0.25)
        swarm.clients.acquire(two, b"lock", 0, releases=False)
    swarm.clients.judge({})


def forwarded_write_is_repeated():
    """A write reaches the primary twice. Its check fails, and holds by the time that the second copy arrives."""
    swarm = FloorSwarm(0, "v v v n", faults_s=0).form("primary")
    client = swarm.hosts["n4"]
    swarm.advance(2.0)
    write(swarm, client, b"k", b"taken")
    send, sent = Unicast.send, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            Unicast, "send", lambda it, turn, *args: sent.append((it, *args)) or send(it, turn, *args)
        )
        write(swarm, client, b"k", b"mine", 0)
    write(swarm, client, b"k", None)
    unicast, *args = next(it for it in sent if isinstance(it[-1], ForwardWrite))
    turn = client.node.begin(swarm.instant(client))
    unicast.send(turn, *args)
    for effect in client.node.finish(turn):
        swarm._perform(client, effect)
    swarm.settle()


PURGE_SCENARIOS = {
    "stale voter": stale_voter_meets_purged_one,
    "late outcome": partial(voter_learns_an_outcome_late, stores_it_first=False),
    "unseen copy": partial(voter_learns_an_outcome_late, stores_it_first=True),
    "copy before the removals": partial(witness_copies_a_deleted_value, waits_in="reconcile"),
    "copy during the removals": partial(witness_copies_a_deleted_value, waits_in="_find_unlisted"),
    "in doubt": outcome_is_in_doubt,
    "delayed prepare": prepare_is_delayed,
    "delayed prepare, new voters": partial(prepare_is_delayed, new_voters=("n2",)),
    "force": voters_are_replaced_by_force,
    "repeated forward": forwarded_write_is_repeated,
    "slow sync": floor_rises_during_a_sync,
    "lost row": row_is_lost,
    "lost row, stale voter": damaged_voter_meets_stale_one,
    "lost row, only copy": only_copy_loses_a_row,
    "witness first": stale_member_meets_the_witness_first,
    "witness's copy": witness_has_the_only_other_copy,
    "late witness, read": partial(witness_responds_after_its_purge, swaps=False),
    "late witness, swap": partial(witness_responds_after_its_purge, swaps=True),
    "stale witness": witness_has_missed_a_delete,
    "stalled acquisition": acquisition_stalls,
    "clock jump": clocks_jump_ahead,
}
