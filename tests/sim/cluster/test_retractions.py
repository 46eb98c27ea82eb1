"""The retractions of version 1.0 hold for any number of lineages and repairs, and each costs one re-fetch."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from peernode.protocol.antientropy import refetches
from peernode.protocol.antientropy.chunk_merger import EntryMerger
from peernode.protocol.antientropy.refetches import CompletedRefetches, Refetches
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.core.rows import Entry
from peernode.protocol.limits import RETRACTIONS_MAX, TOMBSTONE_AGE_S
from peernode.protocol.replica import held_seqs
from peernode.protocol.replica.retractions import Retractions

from ..mutation import caught_by, mutants_of, noop, scripts_of, wrap
from .checks import require
from .hosts import Host
from .old_retractions import old_members
from .scripted import KEY, KEYSPACE, ScriptedCluster

HOUR_MS = 3_600_000
RESTARTS = RETRACTIONS_MAX + 2


@pytest.fixture(autouse=True)
def members_of_1_0() -> Iterator[None]:
    with old_members():
        yield


class Script(ScriptedCluster):
    def __init__(self) -> None:
        super().__init__(tombstone_age_s=TOMBSTONE_AGE_S, steps_max=10**6)

    def restart(self, *hosts: Host, skew_ms: int = 0) -> None:
        """Restart nodes with other clocks. A time service sets a fast one back, or it would look stale."""
        for host in hosts:
            self.crash(host, power=False)
        for host in hosts:
            host.is_synchronized = not skew_ms and (host.is_synchronized or host.skew_ms > 0)
            host.skew_ms = skew_ms
            self.boot(host)
        self.advance(3)

    def write(self, host: Host, key: bytes, value: bytes) -> None:
        self.put(host, key, value, ttl_ms=None)
        self.advance(0.5)

    def write_in_many_lineages(self, host: Host, skew_ms: int) -> list[bytes]:
        """Restart a node while a member is away, and write a key each time. Return the keys."""
        keys = [b"%d/%d" % (host.boot_count, number) for number in range(RESTARTS)]
        for key in keys:
            self.restart(host, skew_ms=skew_ms)
            self.write(host, key, b"old")
        return keys

    def repair(self, host: Host) -> None:
        """Let a node write alone with a fast clock, and return."""
        self.isolate(host)
        self.restart(host, skew_ms=HOUR_MS)
        self.write(host, b"early", b"v")
        self.restart(host)
        self.heal()
        self.advance(5)

    def supersede(self, host: Host, holder: Host, author: Host) -> Entry:
        """Give two nodes a valid entry of `author`. Replace it on `host` by a later one, and return that."""
        node, hlc = author.keys.node_id, self.timestamp(-100)
        valid = Entry(KEYSPACE, KEY, hlc, node, 7, 1, b"valid")
        later = Entry(KEYSPACE, KEY, hlc + 1, node, 8, 1, b"retracted")
        for node in (host, holder):
            self.deliver_entry(node, valid, covers=True)
        self.advance(0.5)
        self.deliver_entry(host, later, covers=True)
        return later

    def retract(self, host: Host, entry: Entry) -> None:
        """Let `host` learn that `entry` is retracted, as from its author's record."""
        with self.turn(host) as turn:
            components = host.node.components
            components.replica.retractions.add(entry.node, [(entry.lineage, entry.hlc - 2)])
            components.sync_receiver.refetch(turn)

    def require_values(self, keys: list[bytes], value: bytes) -> None:
        wrong = {key: shown for key in keys if (shown := self.visible_values(key)) != {value}}
        require(not wrong, f"lost: an acknowledged write has lost against an older one: {wrong}")


@contextmanager
def recorded_refetches() -> Iterator[list[int]]:
    """Yield a list that receives the `refetch_above` of each re-fetch that any node serves."""
    served: list[int] = []

    def start_session(original, sender, link, pull) -> None:
        served.extend(filter(None, [pull.refetch_above]))
        original(sender, link, pull)

    with pytest.MonkeyPatch.context() as patch:
        wrap(patch, SyncSender, "_start_session", start_session)
        yield served


@contextmanager
def refetched_keys() -> Iterator[list[bytes]]:
    """Yield a list that receives the key of each user entry that a re-fetch transfers."""
    keys: list[bytes] = []

    def merge_entries(original, sync, turn, session, origin, entries) -> None:
        keys.extend(entry.key for entry in entries if session.refetch_above and entry.keyspace == KEYSPACE)
        original(sync, turn, session, origin, entries)

    with pytest.MonkeyPatch.context() as patch:
        wrap(patch, EntryMerger, "merge", merge_entries)
        yield keys


def author_restarts_often() -> None:
    """Two members follow a fast clock while the third is away, and one of them restarts before each write."""
    cluster = Script()
    author, follower, away = cluster.nodes
    cluster.crash(away)
    cluster.restart(author, follower, skew_ms=HOUR_MS)
    keys = cluster.write_in_many_lineages(author, HOUR_MS)
    cluster.boot(away)
    cluster.restart(*cluster.nodes)
    cluster.advance(5)
    for key in keys:
        cluster.write(away, key, b"new")
    cluster.require_values(keys, b"new")
    cluster.restart(*cluster.nodes)
    cluster.require_values(keys, b"new")


def member_misses_two_repairs() -> None:
    """A member holds an entry from the future, and returns after the author's record has ceased to retract it."""
    cluster = Script()
    author, other, away = cluster.nodes
    cluster.restart(*cluster.nodes, skew_ms=2 * HOUR_MS)
    cluster.write(author, b"key", b"old")
    cluster.crash(away)
    cluster.restart(author, other)
    cluster.advance(65)
    cluster.write(other, b"key", b"new")
    cluster.crash(other)
    cluster.write_in_many_lineages(author, HOUR_MS)
    cluster.boot(other)
    cluster.restart(author)
    cluster.advance(65)
    cluster.restart(author, other)
    away.skew_ms = 0
    cluster.boot(away)
    cluster.advance(10)
    cluster.require_values([b"key"], b"new")


def members_restart_after_repair() -> None:
    """Each node re-fetches once from each peer. After a second repair, it fetches only above the second cutoff."""
    cluster = Script()
    for _ in range(2):
        began = cluster.timestamp(0)
        with recorded_refetches() as served:
            cluster.repair(cluster.nodes[0])
        require(len(served) >= 6, "lost: a node has not re-fetched from each peer")
        require(min(served) > began, "traffic: a re-fetch has repeated that of an earlier repair")
        with recorded_refetches() as served:
            for host in cluster.nodes:
                cluster.restart(host)
            cluster.restart(*cluster.nodes)
        require(not served, f"traffic: restarts have caused {len(served)} re-fetches")


def member_joins_after_repair() -> None:
    """No re-fetch to or from a new member transfers anything, although a pull cannot list the older entries too."""
    cluster = Script()
    cluster.fill(cluster.nodes[1], 300)
    cluster.advance(1)
    cluster.repair(cluster.nodes[0])
    for host in cluster.nodes:
        cluster.fill(host, 20)
    cluster.advance(1)
    with pytest.MonkeyPatch.context() as patch, refetched_keys() as keys:
        patch.setattr(held_seqs, "HELD_SEQS_MAX", 250)
        cluster.join(cluster.nodes[0])
        cluster.heal()
    cluster.require_values([b"early", b"other/1", b"other/360"], b"v")
    require(not keys, f"traffic: a join has caused {len(keys)} entries to be re-fetched")


def member_joins_before_refetch() -> None:
    """A new member copies a store that covers a valid entry but lacks it. Then only a third node can supply it."""
    cluster = Script()
    source, holder, author = cluster.nodes
    cluster.crash(author)
    cluster.isolate(holder)
    later = cluster.supersede(source, holder, author)
    joiner = cluster.join(source)
    for host in (source, holder, joiner):
        cluster.retract(host, later)
    cluster.advance(3)
    require(cluster.value(joiner) == later.value, "the new member has not copied the retracted entry")
    cluster.crash(source)
    cluster.heal()
    cluster.require_values([KEY], b"valid")


def retraction_overtakes_commit() -> None:
    """A node learns of a retraction while the entry that has lost against the retracted one is still on its disk."""
    cluster = Script()
    host, holder, author = cluster.nodes
    cluster.crash(author)
    cluster.advance(1)
    later = cluster.supersede(host, holder, author)
    for informed in (host, holder):
        cluster.retract(informed, later)
    cluster.advance(3)
    cluster.require_values([KEY], b"valid")


@caught_by(author_restarts_often, "C1|lost")
@caught_by(member_misses_two_repairs, "C1|lost")
def only_announced_retractions_count(patch):
    """A node knows only the retractions of each member's newest lineages."""
    patch.setattr(Retractions, "on_system_entry", noop)


@caught_by(members_restart_after_repair, "traffic")
def refetch_is_forgotten(patch):
    """A node does not remember from which peers it has re-fetched."""
    patch.setattr(CompletedRefetches, "record", noop)


@caught_by(member_joins_after_repair, "traffic")
def refetch_lists_nothing(patch):
    """A re-fetch does not tell the sender which entries the receiver holds."""
    patch.setattr(refetches, "list_held_above", lambda *_: ())


@caught_by(member_joins_before_refetch, "C1|lost")
def nothing_is_refetched(patch):
    """A node trusts its version vector after a retraction."""
    patch.setattr(Retractions, "earliest_cutoff_since", lambda *_: 0)


@caught_by(retraction_overtakes_commit, "C1|lost")
def refetch_lists_replaced_entries(patch):
    """A re-fetch lists a stored entry although a retracted one is about to replace it."""
    patch.setattr(Refetches, "_may_lose_to_retracted", False)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """No write loses against an older one, and nothing is re-fetched twice."""
    schedule()


@pytest.mark.parametrize("arrives_last", ["retracted", "valid"])
def test_a_watcher_that_has_seen_the_loser_last_starts_over(arrives_last):
    """It comes from a node that did not know the retraction, and its cursor covers both entries."""
    cluster = Script()
    informed, uninformed, author = cluster.nodes
    cluster.crash(author)
    cluster.isolate(informed)
    hlc = cluster.timestamp(-100)
    valid = Entry(KEYSPACE, KEY, hlc, author.keys.node_id, 8, 1, b"valid")
    retracted = Entry(KEYSPACE, KEY, hlc + 1, author.keys.node_id, 9, 1, b"retracted")
    for entry in (valid, retracted):
        cluster.deliver_entry(uninformed, entry, covers=True)
    cluster.advance(0.5)
    cursor = uninformed.node.queries.root_store.watcher(KEYSPACE, b"", None, list_existing=False).cursor
    cluster.advance(2)
    cluster.retract(informed, retracted)
    for entry in (valid, retracted) if arrives_last == "retracted" else (retracted, valid):
        cluster.deliver_entry(informed, entry, covers=True)
    cluster.advance(0.5)
    assert (cluster.value(uninformed), cluster.value(informed)) == (b"retracted", b"valid")
    assert informed.node.queries.root_store.watcher(KEYSPACE, b"", cursor, list_existing=False).has_gap


def test_reuse_found_during_refetch_gets_its_own_refetch():
    """A re-fetch that has listed sequence numbers as held does not count for the repair of reused ones."""
    cluster = Script()
    host, holder, author = cluster.nodes
    cluster.crash(author)
    cluster.advance(1)
    later = cluster.supersede(host, holder, author)
    cluster.advance(1)
    with recorded_refetches() as served:
        cluster.retract(host, later)
        with cluster.turn(host) as turn:
            host.node.components.write_gate.seq_reuse.refetch_above = 1
            host.node.components.sync_receiver.refetch(turn)
        cluster.advance(3)
    assert served == [later.hlc - 2, 1]


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
