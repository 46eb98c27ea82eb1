"""Hubs and sites keep their promises in random networks, and the random runs notice when they do not."""

import pytest

from peernode.protocol.core.turn import Turn
from peernode.protocol.membership import table_sync
from peernode.protocol.membership.detector.observer import Observer
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.membership.relays.routes import Routes
from peernode.protocol.membership.table import MemberState, MemberTable
from peernode.protocol.membership.topology.dialer import Dialer

from ..mutation import Seeded, caught_by, mutants_of, noop, wrap
from .random_runs import RETURN_S, RandomRun
from .simulation import NatSwarm, quiet_plan


@pytest.mark.seeds(96, sample=4)
def test_random_network(seed):
    """All invariants hold in a drawn network."""
    RandomRun(seed).run()


@pytest.mark.parametrize("author", ["n1", "n2"])
def test_invalidation_before_the_first_link(author):
    """An invalidation reaches the other caches, although its author knew no member when it was made."""
    run = RandomRun(16)
    run.block(*((name, other) for name in run.hosts for other in run.hosts))
    run.start()
    run.advance(1.0)
    run.broadcasts.send(run.hosts[author])
    run.clear_faults()
    run.until_none(run.broadcasts.missing, 10.0, "N5: the invalidation does not arrive")


def test_site_returns_to_both_hubs():
    """A site that reaches one hub again soon dials the other, which is its only relay to a second site."""
    swarm = NatSwarm(0, "H H a b", quiet_plan("H H a b"), dialable={("n4", "n1"): False})
    swarm.start()
    swarm.advance(5.0)
    to_first, to_second = ([("n3", hub), (hub, "n3")] for hub in ("n1", "n2"))
    swarm.block(*to_first, *to_second)
    swarm.advance(45.0)
    swarm.unblock(*to_first)
    swarm.advance(8.0)
    swarm.unblock(*to_second)
    swarm.until(lambda: swarm.sees(swarm.sites[0], MemberState.ALIVE), RETURN_S, "the site stays away")


def test_forwarded_write_is_acknowledged_on_the_direct_link():
    """A hub that first gets a metered site's write from the other hub acknowledges it, without a heartbeat."""
    layout = "H H a b c"
    swarm = NatSwarm(0, layout, quiet_plan(layout, "lan lan metered metered metered"))
    swarm.form()
    swarm.advance(30.0)
    swarm.require_success(swarm.put(swarm.hosts["n3"], acks=4), "a write that opens the relayed links")
    swarm.advance(5.0)
    swarm.block(("n3", "n2"))
    swarm.require_success(swarm.put(swarm.hosts["n3"], acks=4), "a forwarded write", within_s=0.5)


def test_member_beyond_all_relays_leaves_no_expiry_in_doubt():
    """After a restart, a site purges the expired values of one with which it has no hub in common."""
    apart = {("n3", "n2"): False, ("n4", "n1"): False}
    swarm = NatSwarm(0, "H H a b", quiet_plan("H H a b"), dialable=apart)
    swarm.start()
    swarm.advance(5.0)
    restarted, author = swarm.sites
    swarm.crash(restarted)
    swarm.advance(30.0)
    swarm.boot(restarted)
    swarm.advance(10.0)
    swarm.require_success(swarm.put(author, ttl_ms=2000), "a write with a TTL")

    def values():
        return [entry.value for (_, key), entry in restarted.disk.entries.items() if key == b"probe n4"]

    swarm.until(values, 1.5, "the write does not arrive")
    swarm.until(lambda: not any(values()), 5.0, "the value is not purged")


def runs_with(outage, suits=lambda _: True, first=()):
    """Return the random runs that have drawn this outage, in a network that `suits` accepts."""

    def play(seed):
        run = RandomRun(seed)
        if run.fault_name == outage and suits(run.network):
            run.run()

    return Seeded(play, range(1000), first)


@caught_by(runs_with("hubs_restart", lambda network: network.layout.startswith("F f")), "N3|N4")
def one_failed_probe_stops_the_relay(patch):
    """A hub that one peer cannot dial counts as a site."""
    patch.setattr(Routes, "_update_sites", noop)


@caught_by(
    runs_with(
        "hubs_restart",
        lambda network: "metered metered" in network.profiles and not network.proxied,
        first=[37],
    ),
    "N4",
)
def waits_to_be_dialed(patch):
    """A site treats its hub like any member, which dials when it returns."""
    patch.setattr(Dialer, "must_search", lambda *_: False)


@caught_by(runs_with("site_is_cut_off", first=[16]), "N5")
def drops_broadcasts_without_links(patch):
    """A node without links does not number its broadcasts."""
    patch.setattr(Turn, "broadcast", Turn.send)


@caught_by(runs_with("site_returns"), "N6")
def member_tables_differ_for_ever(patch):
    """Each node has a digest of its own for a forgotten member, and repeats the sync without a backoff."""

    def hash_input(original, table, node):
        return original(table, node) or (table._own()[0] if node in table.forgotten else None)

    wrap(patch, MemberTable, "_hash_input", hash_input)
    patch.setattr(table_sync, "RESYNC_DELAY_MAX_S", 1.0)


@caught_by(runs_with("hubs_fill_up", first=[7]), "N7")
def linked_hub_is_taken_to_store(patch):
    """Only a witness counts as a member that stores nothing."""
    patch.setattr(MemberRecord, "passes_on_writes", property(lambda record: not record.witness))


@caught_by(runs_with("hubs_fill_up", lambda network: network.proxied), "N2")
def trusts_proxies(patch):
    """Whatever acknowledges or accepts is taken for the member's machine."""
    patch.setattr(Observer, "note_path", noop)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()
