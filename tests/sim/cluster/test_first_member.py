"""Tests a node that crashes while it gains its first member, or loses its last."""

import pytest

from peernode.protocol.inputs import Put
from peernode.protocol.lifecycle.removal import ForgetMember

from .fakes import Disk
from .hosts import Host, Plan
from .scenarios.membership import start_cluster
from .simulation import Swarm
from .workloads.sessions import value_on


def begin_join(*, is_founder_full: bool) -> tuple[Swarm, Host, Host]:
    """Link a node with a key to a new one, whose full disk keeps it from completing its first sync."""
    swarm = Swarm(1, Plan(nodes=2, faults_s=0))
    founder, joiner = swarm.hosts.values()
    swarm.start()
    swarm.handle(founder, Put(lambda _: None, "default", b"key", b"v"))
    swarm.until(lambda: not founder.staged, 1, "the key is not stored")
    founder.full, joiner.full = is_founder_full, True
    swarm.until(lambda: bool(founder.pipes), 2, "no link")
    swarm.advance(0.5)
    return swarm, founder, joiner


@pytest.mark.fast
@pytest.mark.parametrize("is_founder_full", [True, False])
def test_intact_store_is_not_taken_for_lost(is_founder_full: bool) -> None:
    """A store that has not recorded its first member is still complete, so the two do not wait for each other."""
    swarm, founder, joiner = begin_join(is_founder_full=is_founder_full)
    swarm.crash(founder)
    swarm.clear_faults()
    swarm.until(
        lambda: not any(it.node.components.first_sync.is_pending for it in (founder, joiner)),
        30,
        "a first sync does not complete",
    )
    assert value_on(swarm, joiner, b"key") == b"v"


@pytest.mark.fast
def test_lost_store_is_no_source() -> None:
    """If the only complete store is really lost, both nodes wait for `sync skip`, and neither reports absent keys."""
    swarm, founder, joiner = begin_join(is_founder_full=False)
    swarm.crash(founder)
    founder.disk = Disk()
    swarm.checks.restored(founder)
    swarm.clear_faults()
    swarm.advance(10)
    assert founder.pipes
    assert all(it.node.components.first_sync.is_pending for it in (founder, joiner))


@pytest.mark.fast
def test_store_without_its_last_member_is_not_taken_for_lost() -> None:
    """A node that stops right after `forget` still has the member's address in its file, but needs no first sync."""
    swarm = Swarm(1, Plan(nodes=2, faults_s=0))
    survivor, gone = swarm.hosts.values()
    start_cluster(swarm)
    swarm.crash(gone)
    swarm.advance(2)
    swarm.handle(survivor, ForgetMember(lambda _: None, gone.name))
    swarm.advance(1)
    assert survivor.known_peers == ()
    swarm.crash(survivor)
    survivor.known_peers = (gone.address,)
    swarm.boot(survivor)
    assert not survivor.node.components.first_sync.is_pending
