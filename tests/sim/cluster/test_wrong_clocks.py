"""No clock changes a value of any data type, and no TTL changes its length while its author keeps running.

Clients take turns, so each write has seen the one before it, and a plain dictionary says what every node must show.

- W1: all nodes show the result of the clients' writes, whatever their clocks do.
- W2: the timestamp of a new key is not in the future, unless a purged tombstone of its keyspace was.
- W3: a TTL has what is left of its length, if its author has run since then, and no time service had confirmed it.
- W4: no write or purge ends a key early while its author is cut off, and a right clock is refused only in doubt.
"""

from functools import partial
from math import inf

import pytest
from msgspec.structs import replace

from peernode.protocol import clock, ttl_mover
from peernode.protocol.collections.expiry_guard import ExpiryGuard
from peernode.protocol.collections.gc_protection import FloorGuard
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.hybrid_clock import HybridClock
from peernode.protocol.inputs import (
    CreateKeyspace,
    Delete,
    ExpireCollection,
    Increment,
    Put,
    WriteKeys,
    WriteMembers,
)
from peernode.protocol.keyspaces.policies import FWW, MANUAL
from peernode.protocol.limits import TOMBSTONE_AGE_S
from peernode.protocol.recovery.clock_record import ClockRecord
from peernode.protocol.recovery.peer_times import PeerTimes
from peernode.protocol.replica.replica import Replica
from peernode.protocol.time_steps import PEER_WAIT_S, TimeSteps
from peernode.protocol.ttl_mover import TtlMover

from ..mutation import caught_by, mutants_of, noop, scripts_of, wrap
from .checks import require
from .hosts import Host
from .scripted import KEYSPACE, ScriptedCluster
from .tombstone_runs import GC_AGE_S, ignore

HOUR_MS = 3_600_000
DAY_MS, YEAR_MS = 24 * HOUR_MS, 365 * 24 * HOUR_MS
SKEWS_MS = (0, 0, 5000, 60_000, DAY_MS, YEAR_MS, -DAY_MS, -YEAR_MS)
HOLD_S = 1.0
SETTLE_S = HOLD_S + 2 * PEER_WAIT_S + 1
HASH = CollectionKind.HASH


@pytest.fixture(autouse=True)
def short_hold(monkeypatch) -> None:
    monkeypatch.setattr(clock, "JUMP_HOLD_S", HOLD_S)


class Clocks(ScriptedCluster):
    """A cluster whose clocks are set at will, and the values that its clients have written."""

    def __init__(self, nodes: int = 3, seed: int = 0, tombstone_age_s: float = TOMBSTONE_AGE_S) -> None:
        super().__init__(nodes, tombstone_age_s=tombstone_age_s, steps_max=10**7)
        self.rng.seed(seed)
        stored = self.checks.stored  # V1 presumes that most clocks are right
        self.checks.stored = lambda host, entries, _: stored(host, entries, inf)
        for policy in (MANUAL, FWW):
            self.handle(self.nodes[0], CreateKeyspace(ignore, policy, policy))
        self.values: dict[tuple[str, bytes], bytes | dict | None] = {}
        self.ttls: dict[bytes, tuple[Host, int, float]] = {}
        self.poll_s = 0.05
        self._serial = 0
        self.advance(3)

    # Clients

    def write(self, host: Host, key: bytes, kind: str, keyspace: str = "default") -> None:
        self._serial += 1
        old, value = self.values.get((keyspace, key)), b"v%d" % self._serial
        field = b"%d" % (self._serial % 3)
        if kind == "increment" and (old is None or (isinstance(old, bytes) and old.isdigit())):
            request, value = Increment(ignore, keyspace, key, 1), b"%d" % (int(old or 0) + 1)
        elif kind in ("add", "remove") and not isinstance(old, bytes):
            change = value if kind == "add" else None
            request = WriteMembers(ignore, keyspace, key, HASH, ((field, change, 0),))
            value = {name: it for name, it in {**(old or {}), field: change}.items() if it} or None
        elif kind == "batch":
            request = WriteKeys(ignore, keyspace, [key, key], [b"first", value], [0, 0])
        elif kind == "delete" or (old and keyspace == FWW):
            request, value = Delete(ignore, keyspace, key), None
        else:
            request = Put(ignore, keyspace, key, value)
        self.values[keyspace, key] = value
        self.handle(host, request)
        self.advance(0.15)
        self.check_values()

    def write_new_key(self, host: Host) -> None:
        self.write(host, key := b"new/%d" % self._serial, "put")
        replica, now = host.node.components.replica, self.instant(host)
        horizon = replica.timestamp_to_exceed(KEYSPACE, None, now)
        is_ahead = replica.clock.is_ahead(host.disk.get(KEYSPACE, key).hlc, now)
        require(
            not is_ahead or replica.clock.is_ahead(horizon, now), "W2: a wrong year has reached another key"
        )

    def write_ttls(self, host: Host, *, is_linked: bool = True) -> None:
        """Set a TTL of an hour on a string, a counter, a hash and a field."""
        self._serial += 1
        string, counter, hashed, field = keys = [b"%c/%d" % (kind, self._serial) for kind in b"schf"]
        deadline_ms = self.time_ms(host) + HOUR_MS
        self.handle(
            host,
            Put(ignore, "default", string, b"v", HOUR_MS),
            Increment(ignore, "default", counter, 1, HOUR_MS),
            WriteMembers(ignore, "default", hashed, HASH, ((b"f", b"v", 0),)),
            ExpireCollection(ignore, "default", hashed, deadline_ms),
            WriteMembers(ignore, "default", field, HASH, ((b"f", b"v", deadline_ms),)),
        )
        self.ttls |= dict.fromkeys(keys, (host, host.boot_count, self.now))
        self.advance(0.15)
        if is_linked:
            self.check_ttls()

    def build_on(self, host: Host, key: bytes) -> bool:
        """Send a write whose result depends on whether a key of `write_ttls` exists. Return whether it was taken."""
        outcomes = []
        if key.startswith(b"s"):
            request = Put(outcomes.append, "default", key, b"other", if_absent=True)
        elif key.startswith(b"c"):
            request = Increment(outcomes.append, "default", key, 1)
        else:
            request = WriteMembers(outcomes.append, "default", key, HASH, ((b"other", b"v", 0),))
        self.handle(host, request)
        self.step_until(lambda: outcomes)
        return not isinstance(outcomes[0], RequestError)

    def build_on_missed_keys(self, host: Host) -> None:
        """Write to each key of a running author that a node takes for expired."""
        for key, (author, boot_count, _) in self.ttls.items():
            if author.boot_count == boot_count and not self.ttl_ms(host, key):
                is_harmless = not self.build_on(host, key) or key.startswith(b"f")  # it adds another field
                has_returned = self.ttl_ms(host, key) > 0  # its moved TTL can arrive before the write is run
                require(is_harmless or has_returned, f"W4: {host.name} has replaced {key}")

    # Clocks

    def set_clocks_apart(
        self, author: Host, skew_ms: int, *, restarts: bool, is_synchronized: bool = False
    ) -> None:
        """Set the other clocks while `author` is cut off, and write to its keys there until it is linked again."""
        others = [host for host in self.nodes if host is not author]
        self.isolate(author)
        for host in others if restarts else ():
            self.crash(host, power=False)
        for host in others:
            host.skew_ms, host.is_synchronized = skew_ms, is_synchronized
            if restarts:
                self.boot(host)
        self.advance(SETTLE_S + 3 * GC_AGE_S * (self.plan.tombstone_age_s == GC_AGE_S))
        for host in others:
            self.build_on_missed_keys(host)
        self.blocked.clear()
        until_s = self.now + SETTLE_S
        while self.now < until_s:
            self.advance(self.poll_s)
            self.build_on_missed_keys(self.rng.choice(others))
        self.heal()
        self.advance(SETTLE_S)
        self.check_ttls()

    def set_clocks(
        self, hosts: list[Host], skew_ms: int, *, restarts: bool, is_synchronized: bool = False
    ) -> None:
        """Set some clocks, and check meanwhile that the keys of running authors are never gone."""
        self.checks.remember_expired(min(map(self.time_ms, self.nodes)))
        for host in hosts if restarts else ():
            self.crash(host, power=False)
        for host in hosts:
            host.skew_ms, host.is_synchronized = skew_ms, is_synchronized
            if restarts:
                self.boot(host)
        watched = [host for host in self.nodes if not (restarts and host in hosts)]
        until_s = self.now + SETTLE_S
        while self.now < until_s:
            self.advance(self.poll_s)
            for key, (author, boot_count, _) in self.ttls.items():
                if author.boot_count == boot_count:
                    for host in [author] if restarts else watched:
                        require(self.ttl_ms(host, key), f"W3: {key} is gone on {host.name}")
        self.check_values()
        self.check_ttls()

    def time_ms(self, host: Host) -> int:
        return host.node.queries.time_ms(self.instant(host))

    # Checks

    def shown(self, host: Host, keyspace: str, key: bytes) -> bytes | dict | None:
        store, time_ms = host.node.queries.root_store, self.time_ms(host)
        if keyspace == "default" and store.collections.state((KEYSPACE, key), time_ms):
            return {
                it.name: it.value for it in store.collections.index((KEYSPACE, key), time_ms).members.values()
            }
        entry = store.get(keyspace, key, self.instant(host))
        return entry.value if isinstance(entry, Entry) else entry

    def ttl_ms(self, host: Host, key: bytes) -> int:
        """Return what is left of a TTL, or 0 if its key is gone."""
        store, time_ms = host.node.queries.root_store, self.time_ms(host)
        if key.startswith(b"f"):
            entry = store.collections.member((KEYSPACE, key), b"f", time_ms)
        else:
            entry = store.get("default", key, self.instant(host))
        return entry.expires_ms - time_ms if entry else 0

    def check_values(self) -> None:
        for (keyspace, key), value in self.values.items():
            for host in self.nodes:
                shown = self.shown(host, keyspace, key)
                require(
                    shown == value, f"W1: {host.name} shows {shown} for {keyspace}/{key}, and not {value}"
                )

    def check_ttls(self) -> None:
        for key, (author, boot_count, written_s) in list(self.ttls.items()):
            for host in self.nodes if author.boot_count == boot_count else ():
                error_ms = self.ttl_ms(host, key) - (HOUR_MS - 1000 * (self.now - written_s))
                require(abs(error_ms) < 2000, f"W3: the TTL of {key} is off by {error_ms} ms on {host.name}")
            if author.boot_count != boot_count or author.node.components.time.is_confirmed:
                del self.ttls[key]

    def play(self, steps: int) -> None:
        rng, kinds = self.rng, ("put", "batch", "delete", "increment", "increment", "add", "add", "remove")
        for _ in range(steps):
            for _ in range(6):
                self.write(rng.choice(self.nodes), rng.choice((b"a", b"b", b"c")), rng.choice(kinds))
            self.write(rng.choice(self.nodes), b"k", rng.choice(("put", "delete")), rng.choice((MANUAL, FWW)))
            self.write_new_key(rng.choice(self.nodes))
            self.write_ttls(rng.choice(self.nodes))
            hosts, skew_ms = rng.sample(self.nodes, rng.randint(1, len(self.nodes))), rng.choice(SKEWS_MS)
            is_synchronized = not skew_ms and rng.random() < 0.5
            self.set_clocks(hosts, skew_ms, restarts=rng.random() < 0.5, is_synchronized=is_synchronized)


@pytest.mark.seeds(100, sample=2, pinned=(27, 39, 58))
def test_random_clocks(seed, monkeypatch):
    """Any clocks are set to any time, with or without restarts. Some runs purge tombstones, or move TTLs slowly."""
    monkeypatch.setattr(ttl_mover, "TTL_MOVE_ROWS_MAX", 3 if seed % 3 == 0 else ttl_mover.TTL_MOVE_ROWS_MAX)
    Clocks(2 + seed % 2, seed, GC_AGE_S if seed % 4 > 1 else TOMBSTONE_AGE_S).play(6)


@pytest.mark.seeds(50, sample=1, pinned=(45,))
def test_random_clocks_apart(seed):
    """The author of TTLs is cut off while the other clocks are set, again and again."""
    cluster = Clocks(2 + seed % 2, seed, GC_AGE_S if seed % 4 > 1 else TOMBSTONE_AGE_S)
    cluster.write_everywhere()
    for _ in range(3):
        cluster.write_ttls(author := cluster.rng.choice(cluster.nodes))
        cluster.set_clocks_apart(author, cluster.rng.choice(SKEWS_MS), restarts=cluster.rng.random() < 0.5)


def after_a_wrong_year(before: tuple[str, ...], after: tuple[str, ...], **options) -> Clocks:
    """Write a key while all clocks are a year ahead, and again on each node when they are right."""
    cluster = Clocks(**options)
    cluster.set_clocks(cluster.nodes, YEAR_MS, restarts=True)
    for kind in before:
        cluster.write(cluster.nodes[0], b"k", kind)
    cluster.set_clocks(cluster.nodes, 0, restarts=True, is_synchronized=True)
    for host in cluster.nodes:
        for kind in after:
            cluster.write(host, b"k", kind)
        cluster.write_new_key(host)
    return cluster


def string_is_replaced() -> None:
    after_a_wrong_year(("put",), ("put", "batch", "delete", "increment"))


def hash_is_deleted() -> None:
    """Its members are later than its header."""
    after_a_wrong_year(("add", "add", "add"), ("delete", "add"))


def purged_key_is_written() -> None:
    """One node has purged a tombstone from the future, and another still holds it."""
    cluster = Clocks(tombstone_age_s=GC_AGE_S)
    writer, holder, _ = cluster.nodes
    cluster.set_clocks(cluster.nodes, YEAR_MS, restarts=False)
    cluster.keep_tombstones(holder)
    cluster.delete_and_purge(writer, b"k")
    cluster.set_clocks(cluster.nodes, 0, restarts=False, is_synchronized=True)
    cluster.write(writer, b"k", "put")


def time_steps_both_ways() -> None:
    """The node whose clock is set steps first, and the author follows it."""
    cluster = Clocks(2)
    author, other = cluster.nodes
    cluster.poll_s = 0.001
    cluster.write_ttls(author)
    cluster.set_clocks([other], DAY_MS, restarts=False)
    cluster.set_clocks([other], 0, restarts=False, is_synchronized=True)


def fast_clock_is_corrected_across_a_restart(*, was_moved: bool = False) -> None:
    """The TTLs were set under the fast clock, or were moved when it took over."""
    cluster = Clocks(2)
    if was_moved:
        cluster.write_ttls(cluster.nodes[0])
    cluster.set_clocks(cluster.nodes, DAY_MS, restarts=False)
    if not was_moved:
        cluster.write_ttls(cluster.nodes[0])
    keys = list(cluster.ttls)
    for _ in range(2):
        cluster.set_clocks(cluster.nodes, 0, restarts=True, is_synchronized=True)
        left_ms = {cluster.ttl_ms(host, key) for host in cluster.nodes for key in keys}
        require(
            all(HOUR_MS - 30_000 < it <= HOUR_MS for it in left_ms), f"W3: the TTLs have {left_ms} ms left"
        )


def ttl_is_changed_meanwhile() -> None:
    """The author moves a TTL without knowing that another node has set a longer one."""
    cluster = Clocks()
    author, *others = cluster.nodes
    cluster.write_everywhere()
    cluster.put(author, b"s", ttl_ms=HOUR_MS)
    cluster.advance(0.5)
    cluster.isolate(author)
    cluster.touch(others[0], b"s", 2 * DAY_MS)
    cluster.set_clocks([author], 60_000, restarts=False, is_synchronized=True)
    author.skew_ms, author.is_synchronized = 0, False
    cluster.heal()
    require(cluster.ttl_ms(author, b"s") > DAY_MS, "W3: a move has undone a later change of the TTL")


def author_is_cut_off(nodes: int = 2, *, restarts: bool = True, is_stale: bool = False, **options) -> None:
    """The other nodes gain a day, or all were a day behind and only the others reach a time service."""
    cluster = Clocks(nodes, **options)
    author = cluster.nodes[0]
    if is_stale:
        for host in cluster.nodes:
            cluster.set_clocks([host], -DAY_MS, restarts=False)
    cluster.write_everywhere()
    cluster.write_ttls(author)
    cluster.set_clocks_apart(author, 0 if is_stale else DAY_MS, restarts=restarts, is_synchronized=is_stale)


def fast_node_restarts_twice() -> None:
    """At its second start, its clock agrees with its last write."""
    cluster = Clocks(2)
    author, other = cluster.nodes
    cluster.write_ttls(author)
    cluster.isolate(author)
    other.skew_ms = DAY_MS
    for _ in range(2):
        cluster.crash(other, power=False)
        cluster.boot(other)
        cluster.advance(SETTLE_S)
        cluster.build_on_missed_keys(other)
        cluster.fill(other, 1)
        cluster.advance(1)


def author_arrives_with_a_stale_clock() -> None:
    """Its keys reach the other node, which has never stepped, before their moves."""
    cluster = Clocks(2)
    author, other = cluster.nodes
    cluster.write_everywhere()
    cluster.isolate(author)
    cluster.set_clocks([author], -DAY_MS, restarts=False)
    cluster.write_ttls(author, is_linked=False)
    cluster.blocked.clear()
    cluster.step_until(lambda: all(other.disk.get(KEYSPACE, key) for key in cluster.ttls))
    cluster.build_on_missed_keys(other)
    cluster.advance(SETTLE_S)
    cluster.check_ttls()


def right_clock_restarts(*, is_synchronized: bool = False, is_linked: bool = False) -> None:
    """Counters expire during an outage. Only one of another node is refused, and only without any evidence."""
    cluster = Clocks(2)
    author, other = cluster.nodes
    cluster.set_clocks(cluster.nodes, 0, restarts=False, is_synchronized=is_synchronized)
    for host, key in ((author, b"c/theirs"), (author, b"c/deleted"), (other, b"c/own")):
        cluster.handle(host, Increment(ignore, "default", key, 5, 8000))
    cluster.advance(1)
    cluster.crash(other, power=False)
    if not is_linked:
        cluster.isolate(author)
    cluster.advance(15)
    cluster.boot(other)
    cluster.advance(3)
    cluster.delete(other, b"c/deleted")
    taken = [cluster.build_on(other, key) for key in (b"c/new", b"c/own", b"c/deleted", b"c/theirs")]
    require(taken == [True, True, True, is_synchronized or is_linked], f"W4: the writes got {taken}")
    cluster.advance(8)
    require(cluster.build_on(other, b"c/theirs"), "W4: a write is refused after the whole TTL")


@pytest.mark.parametrize("evidence", [{}, {"is_synchronized": True}], ids=["none", "synchronized"])
def test_right_clock_writes_while_cut_off(evidence):
    """A time service ends the doubt at once, and the passing of the TTL ends it without one."""
    right_clock_restarts(**evidence)


def test_restored_member_undoes_no_overwrite():
    """The member lacks an overwrite that it made under a fast clock, and that the other two have stored."""
    cluster = Clocks()
    author, *others = cluster.nodes
    cluster.write(author, b"k", "put")
    cluster.set_clocks(cluster.nodes, HOUR_MS, restarts=True)
    cluster.write(author, b"early", "put")
    backup = author.disk.copy()
    cluster.write(author, b"k", "put")
    for host in cluster.nodes:
        cluster.crash(host, power=False)
        host.skew_ms, host.is_synchronized = 0, True
    for host in others:
        cluster.boot(host)
    cluster.restore(author, backup)
    cluster.hold_pulls(author, 1)
    cluster.advance(SETTLE_S)
    cluster.check_values()


@caught_by(string_is_replaced, "W1|H1")
@caught_by(purged_key_is_written, "W1|H1|S2")
def stamps_by_the_clock(patch):
    """A write is not stamped above the entry that it replaces."""
    patch.setattr(Replica, "timestamp_to_exceed", lambda *_: 0)


@caught_by(hash_is_deleted, "W1")
def overlooks_rows(patch):
    """A delete is stamped above the header of a collection, but not above its rows."""
    patch.setattr(FloorGuard, "newest_row_timestamp", lambda *_: 0)


@caught_by(string_is_replaced, "W2")
def keeps_a_fast_clock(patch):
    """A node never sets its hybrid clock back."""

    def catch_up(original, hybrid, now):
        last = hybrid.last
        original(hybrid, now)
        hybrid.observe(last)

    wrap(patch, HybridClock, "catch_up", catch_up)


@caught_by(time_steps_both_ways, "W3")
def moves_no_ttl(patch):
    """A step of cluster time leaves the expiries where they are."""
    patch.setattr(TtlMover, "_note_writes", noop)


@caught_by(time_steps_both_ways, "W3")
def steps_before_its_peers(patch):
    """A node does not wait for the TTLs that its peers move."""
    patch.setattr(TtlMover, "has_ttls", lambda _: False)


@caught_by(time_steps_both_ways, "W3")
def steps_at_once(patch):
    """A node steps before its own TTLs have moved."""
    patch.setattr(TimeSteps, "_may_step", lambda *_: True)


@caught_by(fast_clock_is_corrected_across_a_restart, "W3")
@caught_by(partial(fast_clock_is_corrected_across_a_restart, was_moved=True), "W3")
def keeps_long_ttls(patch):
    """The TTLs of an earlier run stay as long as a fast clock has made them."""
    patch.setattr(ttl_mover.FutureTimestampJudge, "is_wrong", noop)


@caught_by(ttl_is_changed_meanwhile, "W3")
def moves_by_a_new_refresh(patch):
    """A move has a new timestamp."""
    patch.setattr(
        Replica,
        "refresh_in_place",
        lambda self, turn, it, *fields: self.put(turn, (it.keyspace, it.key), *fields),
    )


@caught_by(author_is_cut_off, "W4")
@caught_by(partial(author_is_cut_off, restarts=False), "W4")
@caught_by(partial(author_is_cut_off, 3, restarts=False, is_stale=True), "W4")
def builds_on_any_expiry(patch):
    """A write takes a key for expired by its own node's time."""
    patch.setattr(ExpiryGuard, "check_key", noop)


@caught_by(partial(author_is_cut_off, 3, tombstone_age_s=GC_AGE_S), "W3|W4")
def purges_by_most_clocks(patch):
    """Purges do not wait for the author of a TTL."""
    patch.setattr(ExpiryGuard, "certain_until", lambda _, time_ms: time_ms)


@caught_by(fast_node_restarts_twice, "W4")
def forgets_lags(patch):
    """A node does not store which peers have not followed its time."""
    wrap(patch, ClockRecord, "of", lambda of, *args: replace(of(*args), reached=()))


@caught_by(author_arrives_with_a_stale_clock, "W4")
@caught_by(partial(right_clock_restarts, is_linked=True), "W4")
def ignores_the_time_of_peers(patch):
    """A heartbeat neither begins nor ends a doubt."""
    patch.setattr(PeerTimes, "measure", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """No value changes, and each TTL keeps its length."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
