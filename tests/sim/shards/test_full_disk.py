"""Scripted schedules in which one member's disk is full, judged by what its clients read and are told."""

import pytest

from peernode.protocol.antientropy import full_disk
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import CreateKeyspace, Delete, Increment, Put, WriteKeys
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.conflicts.erasure import ValueEraser
from peernode.protocol.outcomes import CountResult, Written
from peernode.protocol.recovery.first_sync import FirstSync
from peernode.protocol.replica.replica import Replica

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, scripts_of, wrap
from .claim_scenarios import started
from .simulation import ignore

SECRET = b"the secret"


def ask(cluster, machine, kind, *arguments):
    """Send a request, and return its response."""
    responses = []
    cluster.handle(machine, kind(responses.append, *arguments))
    cluster.until(lambda: responses)
    return responses[0]


def read(cluster, machine, key, keyspace=DEFAULT_KEYSPACE):
    entry = machine.node.queries.root_store.get(keyspace, key, cluster.instant(machine))
    return entry and entry.value


def write_together(cluster, machine, writes):
    """Write keys within a savepoint, as a Redis transaction does."""

    def write(turn):
        machine.node.savepoint(turn)
        for key, value in writes.items():
            machine.node.handle_input(turn, WriteKeys(ignore, DEFAULT_KEYSPACE, [key], [value], [0]))

    cluster.handle(machine, write)
    cluster.advance()


def with_full_member(*keys):
    cluster, a, b = started("ab", 2)
    ask(cluster, a, CreateKeyspace, "once", "fww")
    for key in keys:
        ask(cluster, a, Put, DEFAULT_KEYSPACE, key, b"v")
    cluster.has_reserves = True
    cluster.fill_disk(b)
    return cluster, a, b


def rename(*, is_overwritten=False, is_delete_first=True):
    """A key is renamed on another member, and a second one is deleted. Only the second may leave the full member."""
    cluster, a, b = with_full_member(b"old", b"plain")
    if is_overwritten:
        cluster.cut(a, b)
    writes = [(b"old", None), (b"new", b"v")]
    write_together(cluster, a, dict(writes if is_delete_first else reversed(writes)))
    ask(cluster, a, Put, DEFAULT_KEYSPACE, b"new" if is_overwritten else b"other", b"later")
    ask(cluster, a, Delete, DEFAULT_KEYSPACE, b"plain")
    cluster.cuts.clear()
    cluster.advance(15)
    require(read(cluster, b, b"old") or read(cluster, b, b"new"), "half a write: b has neither key")
    require(not read(cluster, b, b"plain"), "space: b keeps a deleted key")
    cluster.settle_claims()
    assert not read(cluster, b, b"old") and read(cluster, b, b"new")


def rename_and_overwrite():
    """The new key is written again before the full member syncs, so that its first value is gone."""
    rename(is_overwritten=True)


def rename_in_two_batches():
    """The tombstone and the value are pushed in different batches."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("peernode.protocol.replica.messages.BATCH_BYTES_MAX", 1)
        rename()


def delete_after_restart():
    """Keys with siblings are deleted by a later run of their writer, and by another member."""
    cluster, a, b = started("ab", 2)
    for policy in ("manual", "fww"):
        ask(cluster, a, CreateKeyspace, policy, policy)
        for writer in (a, b):
            ask(cluster, writer, Put, policy, writer.name.encode(), SECRET)
    cluster.crash(a)
    cluster.boot(a)
    cluster.advance(3)
    for policy in ("manual", "fww"):
        for key in (b"a", b"b"):
            assert isinstance(ask(cluster, a, Delete, policy, key), Written)
    for machine in (a, b):
        is_kept = any(SECRET in (it.value or b"") for it in machine.disk.entries.values())
        require(not is_kept, f"space: {machine} keeps a deleted value")


def room_before_catch_up(*, restarts=True):
    """A full member misses a first write and an increment, and gets room while its link is slow."""
    cluster, a, b = with_full_member()
    ask(cluster, a, Put, "once", b"k", b"first")
    ask(cluster, a, Increment, DEFAULT_KEYSPACE, b"n")
    if restarts:
        cluster.crash(b)
        cluster.boot(b)
    cluster.advance(5)
    assert ask(cluster, b, Put, "once", b"k", b"second").code == "storage_full"
    cluster.heal()
    cluster.slow_down(b, a)
    put, increment = (
        ask(cluster, b, Put, "once", b"k", b"second"),
        ask(cluster, b, Increment, DEFAULT_KEYSPACE, b"n"),
    )
    require(isinstance(put, RequestError), "first write: b acknowledges a second one")
    require(isinstance(increment, RequestError), "increment: b counts without the one that it missed")
    cluster.settle_claims()
    assert ask(cluster, b, Put, "once", b"k", b"second").code == "exists"
    assert ask(cluster, b, Increment, DEFAULT_KEYSPACE, b"n") == CountResult(2)


def room_without_restart():
    """The same on a member that has kept running."""
    room_before_catch_up(restarts=False)


@caught_by(rename, "half a write")
def any_tombstone_is_sent(patch):
    """A tombstone is sent to a full disk whatever was written with it."""
    patch.setattr(full_disk.FullDiskFilter, "_only_deletes", lambda self, tombstone: True)


@caught_by(rename, "space")
def no_tombstone_is_sent(patch):
    """A full disk gets no tombstone at all."""
    patch.setattr(full_disk, "may_fit", lambda keyspaces, entry: False)


@caught_by(rename_and_overwrite, "half a write")
def transaction_leaves_no_sign(patch):
    """A request of several writes skips no timestamp."""
    patch.setattr(Replica, "skip_timestamp", noop)


@caught_by(rename_in_two_batches, "half a write")
def pushed_batch_is_whole(patch):
    """A pushed batch is assumed to hold all entries of its requests."""
    patch.setattr(full_disk, "skips_timestamps", lambda entries: False)


@caught_by(delete_after_restart, "space")
def delete_keeps_values(patch):
    """A delete overwrites only the row of its own run."""
    patch.setattr(ValueEraser, "erase", noop)


@caught_by(room_before_catch_up, "first write")
def system_keyspace_suffices(patch):
    """A node that has the keyspaces and users of its peers counts as caught up."""

    def on_fetched(original, self):
        self.has_synced_this_run = True
        original(self)

    wrap(patch, FirstSync, "on_system_keyspace_fetched", on_fetched)
    patch.setattr(FirstSync, "on_last_chunk", lambda self, link, has_omitted: None)


@caught_by(room_without_restart, "first write")
def omissions_are_forgotten(patch):
    """Only a restart makes a node wait for the writes that it missed."""
    patch.setattr(FirstSync, "on_last_chunk", lambda self, link, has_omitted: None)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("scenario", scripts_of(MUTANTS))
def test_the_product_passes_the_scenario(scenario):
    """Clients are told nothing wrong without a mutant."""
    scenario()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """The wrong rule gives the wrong answer that the right one prevents."""
    mutant.assert_caught()


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_a_delete_waits_for_the_value_that_was_written_before_it(is_overwritten):
    """A transaction may write its value first."""
    rename(is_overwritten=is_overwritten, is_delete_first=False)


def test_a_bulk_delete_frees_a_full_member_although_it_is_followed_by_a_gap():
    """It also deletes a counter, and the next write of its author is overwritten."""
    keys = [b"%d" % it for it in range(full_disk.BULK_DELETE_MIN)]
    cluster, a, b = started("ab", 2)
    write_together(cluster, a, dict.fromkeys(keys, b"v"))
    ask(cluster, a, Increment, DEFAULT_KEYSPACE, b"n")
    cluster.has_reserves = True
    cluster.fill_disk(b)
    cluster.cut(a, b)
    write_together(cluster, a, dict.fromkeys([b"n", *keys]))
    for value in (b"1", b"2"):
        ask(cluster, a, Put, DEFAULT_KEYSPACE, b"hot", value)
    cluster.cuts.clear()
    cluster.until(lambda: not any(read(cluster, b, it) for it in keys))


def test_erasing_a_value_keeps_a_later_write_to_its_row():
    """The writer of the deleted value writes again during a partition, before the delete and two more writes."""
    cluster, a, b = started("ab", 2)
    ask(cluster, a, CreateKeyspace, "shared", "manual")
    ask(cluster, b, Put, "shared", b"k", b"first")
    ask(cluster, a, Put, "shared", b"k", b"second")
    cluster.crash(a)
    cluster.boot(a)
    cluster.advance(3)
    cluster.cut(a, b)
    ask(cluster, b, Put, "shared", b"k", b"concurrent")
    for request in ((Delete, "shared", b"k"), (Put, "shared", b"k", b"third"), (Delete, "shared", b"k")):
        assert isinstance(ask(cluster, a, *request), Written)
    cluster.settle_claims()
    assert {read(cluster, it, b"k", "shared") for it in (a, b)} == {b"concurrent"}
