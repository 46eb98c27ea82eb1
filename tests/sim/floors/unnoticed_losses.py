"""Scripted schedules in which a voter has lost a row after a purge, and does not know it."""

from functools import partial
from operator import itemgetter

import pytest

from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.commit.reads.quorum_read import GroupRead
from peernode.protocol.commit.request_types import VersionedValue
from peernode.protocol.inputs import Delete, Put, SetVoters

from ..cluster.checks import require
from ..mutation import noop
from .scenarios import delete_and_purge, delete_others, formed, read, write
from .simulation import FloorSwarm


def with_unnoticed_loss(layout, policy="coordinated", before_loss=lambda swarm: None):
    """Return a swarm in which `n1` has lost the key `k` below its floor. No scrub has noticed that yet."""
    swarm = FloorSwarm(0, layout, faults_s=0).form(policy)
    damaged, *_ = swarm.hosts.values()
    swarm.advance(2.0)
    write(swarm, damaged, b"k", b"live")
    for host in swarm.full[1:]:
        host.node.components.readiness.may_collect = lambda _: False
    delete_others(swarm, damaged)
    require(damaged.node.components.replica.floors.of(swarm.data), "the voter has no floor")
    before_loss(swarm)
    swarm.checks.altered(damaged, (swarm.data, b"k"))
    damaged.disk.lose((swarm.data, b"k"))
    return swarm


def claim_lost_key(swarm, *hosts):
    """Read `k` and try to create it through each of `hosts`. Then let the damaged node notice its loss."""
    for host in hosts:
        read(swarm, host, b"k")
        write(swarm, host, b"k", b"usurper", 0)
    swarm.crash(swarm.hosts["n1"])
    swarm.boot(swarm.hosts["n1"])
    swarm.advance(10.0)
    swarm.settle()


def damaged_voter_meets_intact_one(policy="coordinated"):
    """The third voter is down, and the intact one has purged nothing itself."""
    swarm = with_unnoticed_loss("v v v", policy)
    damaged, intact, down = swarm.hosts.values()
    swarm.crash(down)
    swarm.advance(6.0 if policy == "primary" else 0.0)
    claim_lost_key(swarm, intact, damaged)


def damaged_voter_meets_the_witness():
    """The witness, which has no floor, responds before the intact voter."""
    swarm = with_unnoticed_loss("v v w")
    damaged, intact, _ = swarm.hosts.values()
    swarm.pause(intact)
    swarm.at(0.1, lambda: swarm.resume(intact))
    claim_lost_key(swarm, damaged)


def coordinator_believes_the_floor():
    """The coordinator lets any floor win a read, as version 0.4 does. The intact voters refuse its write."""
    swarm = with_unnoticed_loss("v v v")
    damaged, intact, down = swarm.hosts.values()
    swarm.crash(down)
    with pytest.MonkeyPatch.context() as patch:
        let_floors_win(patch)
        written = swarm.clients.write(intact, b"k", b"usurper", 0)
        swarm.advance(0.3)
    require(not written.timestamp, "Q2: a live value is replaced as if it were absent")
    claim_lost_key(swarm, damaged)


def let_floors_win(patch):
    def newest(read, index):
        return VersionedValue(
            *max((it.values[index] for it in read.responses.values()), key=itemgetter(0))
        ), False

    patch.setattr(GroupRead, "newest", newest)


def damaged_voter_is_joined_by_new_ones():
    """Two members that hold the row become voters next to the damaged one."""
    swarm = with_unnoticed_loss("v n n")
    swarm.handle(swarm.hosts["n1"], SetVoters(lambda _: None, "data", tuple(swarm.hosts)))
    swarm.advance(2.0)
    claim_lost_key(swarm, *swarm.full)


def damaged_voter_sends_a_manifest():
    """An intact voter has missed purged deletes of another keyspace, and meets only the damaged voter.

    That voter does not verify its manifest, as in version 0.4.
    """

    def purge_without_n3(swarm):
        swarm.crash(swarm.hosts["n3"])
        for key in (b"lww %d" % it for it in range(9)):
            swarm.handle(swarm.hosts["n1"], Put(noop, "default", key, b"v"), Delete(noop, "default", key))
            swarm.advance(0.01)
        swarm.advance(4.0)

    swarm = with_unnoticed_loss("v v v", before_loss=purge_without_n3)
    damaged, other, intact = swarm.hosts.values()
    swarm.crash(other)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SyncSender, "_is_sound", lambda *_: True)
        swarm.boot(intact)
        swarm.advance(3.0)
    require(damaged.node.components.sync_sender.manifests_sent, "no manifest is sent")
    require(b"k" in swarm.values_on(intact), "Q2: a manifest has removed the intact copy")
    claim_lost_key(swarm, intact)


def voter_is_killed_amid_a_manifest():
    """A stale voter has adopted the floor of a manifest, but restarts before it has removed the deleted value."""
    swarm = formed("v v v")
    one, two, stale = swarm.hosts.values()
    write(swarm, one, b"k", b"old")
    swarm.crash(stale)
    delete_and_purge(swarm, b"k", one, two)
    swarm.crash(two)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reconciler, "_schedule_step", lambda *_: None)
        for _ in range(2):
            swarm.crash(stale)
            swarm.boot(stale)
            swarm.advance(3.0)
            require(stale.node.components.replica.floors.of(swarm.data), "the floor is not adopted")
            read(swarm, stale, b"k")
        swarm.crash(stale)
    swarm.settle()


LOSS_SCENARIOS = {
    "unnoticed loss": damaged_voter_meets_intact_one,
    "unnoticed loss, primary": partial(damaged_voter_meets_intact_one, "primary"),
    "unnoticed loss, witness": damaged_voter_meets_the_witness,
    "unnoticed loss, old coordinator": coordinator_believes_the_floor,
    "unnoticed loss, new voters": damaged_voter_is_joined_by_new_ones,
    "unnoticed loss, manifest": damaged_voter_sends_a_manifest,
    "half a manifest": voter_is_killed_amid_a_manifest,
}
