"""Reads, watches and conditional writes of collections by clients that see a key as one value."""

import pytest

from peernode.protocol.collections.layout import HEADERS, CollectionKind
from peernode.protocol.collections.packed import decode
from peernode.protocol.collections.packed_view import is_too_large
from peernode.protocol.inputs import Delete, Put, PutMany, Resolve, Touch, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, MEMBERS_KEYSPACE
from peernode.protocol.limits import SCAN_BYTES_MAX, VALUE_BYTES_MAX
from peernode.protocol.outcomes import KeyAbsent, Written
from peernode.protocol.replica.entry import version_text
from peernode.protocol.replica.messages import Horizon

from .rig import FULL_KEY, KEY, Site, add, expire, overwrite, remove, run_in_order

NAMES = [b"%03d" % number for number in range(100)]
"""With values of 4,000 bytes, 65 of them fit into one value."""


def get(site: Site):
    return site.node.queries.root_store.get("default", KEY, site.now)


def watch(site: Site, cursor=None):
    site.wait(0.5)
    return site.node.queries.root_store.watcher(DEFAULT_ID, b"", cursor, list_existing=True)


def messages(watcher):
    while (batch := watcher.peek()) is not None:
        watcher.advance(batch)
        yield batch.changes


def events(watcher):
    """Return (kind, member names) for each new watch event. The names are None unless the event is a put."""
    changes = [change for message in messages(watcher) for change in message]
    return [
        (kind, entry.value and list(decode(entry.value)) if kind == "put" else None)
        for kind, entry in changes
    ]


def test_reads_and_watches_show_only_committed_members():
    """Staged members are hidden from readers, because their commit may still fail."""
    site = Site()
    site.run(add(b"b", b"a"))
    watcher = watch(site)

    site.handle(add(b"staged"), remove(b"a"))

    assert list(decode(get(site).value)) == [b"b", b"a"]
    assert events(watcher) == [("put", [b"b", b"a"])]


def test_many_watchers_share_one_reading_of_a_collection():
    """Watchers share a rendered collection. Otherwise each of them would read all rows on every write."""
    site = Site()
    site.run(add(*NAMES))
    watchers, renderer = [watch(site) for _ in range(20)], site.node.components.renderer
    for watcher in watchers:
        events(watcher)
    site.run(add(b"new"))
    before = renderer.rows_read

    assert [events(watcher) for watcher in watchers] == [[("put", [*NAMES, b"new"])]] * 20
    assert renderer.rows_read - before < 4 * len(NAMES)


def test_cached_value_is_invalidated_by_field_expiry():
    """A cached collection value follows field expiry and backward clock steps, although neither commits."""
    site = Site()
    site.run(add(*NAMES), add(b"brief", expires_ms=(end_ms := site.time_ms + 1000)))
    header, render = site.disk.get(DEFAULT_ID, KEY), site.node.components.renderer.render

    shown = [b"brief" in decode(render(header, it).value) for it in (end_ms - 1, end_ms, end_ms - 1)]

    assert shown == [True, False, True]


def test_a_watch_reports_each_change_once():
    """Additions, removals and the expiry of a field give the new value. Removing the last member is a delete."""
    site = Site()
    watcher = watch(site)
    site.run(add(b"a", b"b"), add(b"brief", expires_ms=site.time_ms + 1000))
    assert events(watcher) == [("put", [b"a", b"b", b"brief"])]
    site.run(remove(b"a"))
    assert events(watcher) == [("put", [b"b", b"brief"])]
    site.wait(2)
    assert events(watcher) == [("put", [b"b"])]
    site.run(remove(b"b"))
    assert events(watcher) == [("delete", None)]


def test_a_watch_reports_an_expiry_once():
    """The tombstone that finalizes an expiry emits no event, nor does a peer's tombstone that replaces it."""
    site, other = Site("a"), Site("b")
    site.run(add(b"a"), expire(site.time_ms + 5000))
    other.pull(site)
    watchers = [watch(site), watch(other)]
    assert [events(it) for it in watchers] == [[("put", [b"a"])]] * 2

    site.wait(700)
    other.wait(700)
    other.pull(site)
    site.pull(other)

    assert site.disk.get(*FULL_KEY) == other.disk.get(*FULL_KEY) and not site.disk.get(*FULL_KEY).expires_ms
    assert [events(it) for it in watchers] == [[("expire", None)]] * 2


@pytest.mark.parametrize("is_expired", [False, True])
def test_a_resumed_watch_learns_of_a_member_that_is_gone(is_expired):
    """A resumed watch sees a removed or expired member, although its tombstone does not name the collection."""
    site = Site()
    site.run(add(b"stays"), add(b"goes", expires_ms=site.time_ms + 5000 if is_expired else 0))
    watcher = watch(site)
    events(watcher)
    watcher.close()

    site.wait(30) if is_expired else site.run(remove(b"goes"))

    assert events(watch(site, watcher.cursor)) == [("put", [b"stays"])]


def test_a_watch_cannot_resume_past_lost_rows():
    """After member tombstones are purged, a watch must resync, unless its keyspace has no collections."""
    site = Site()
    site.run(add(b"a"))
    watcher = watch(site)
    turn = site.node.begin(site.now)
    site.node.components.replica.advance_gc_horizon(
        turn, {}, [Horizon(MEMBERS_KEYSPACE, 0, watcher.cursor.swept_ms + 1)]
    )
    site.node.finish(turn)

    assert site.node.queries.root_store.watcher(DEFAULT_ID, b"", watcher.cursor, list_existing=True).has_gap
    assert not site.node.queries.root_store.watcher(
        DEFAULT_ID - 1, b"", watcher.cursor, list_existing=True
    ).has_gap


def test_a_small_commit_to_many_collections_gives_bounded_messages():
    """Each event has a whole collection, so the events of one commit are spread over several messages."""
    site, keys = Site(), [b"%d" % number for number in range(10)]
    site.run(
        *(WriteMembers("", "default", key, CollectionKind.HASH, ((b"a", bytes(200_000), 0),)) for key in keys)
    )
    watcher = watch(site)
    events(watcher)

    site.run(*(WriteMembers("", "default", key, CollectionKind.HASH, ((b"b", b"", 0),)) for key in keys))

    sent = list(messages(watcher))
    assert [entry.key for message in sent for _, entry in message] == keys
    assert max(sum(len(it.value) for _, it in message) for message in sent) < SCAN_BYTES_MAX + VALUE_BYTES_MAX


def test_a_large_collection_is_read_again_only_when_it_may_fit():
    """That a collection is too large for one value is cached, or a watch would read all rows on each write."""
    site = Site()
    site.run(add(*NAMES, value=bytes(4000)))
    assert is_too_large(get(site))
    before = site.node.components.renderer.rows_read

    site.run(add(b"more"), remove(NAMES[0]))
    assert is_too_large(get(site))
    assert site.node.components.renderer.rows_read - before < 20

    site.run(remove(*NAMES[66:]))
    assert list(decode(get(site).value)) == [*NAMES[1:66], b"more"]


def test_conditions_see_members():
    """Any member change, even a staged one, fails `if_version`. An oversized collection does not support it."""
    site = Site()
    site.run(add(b"a"), add(b"b"))
    stale = version_text(get(site))
    assert site.run(remove(b"a"), Put("", "default", KEY, b"v", if_version=stale))[1].code == "conflict"

    site.run(add(*NAMES, value=bytes(4000)))
    errors = site.run(
        Delete("", "default", KEY, if_version=version_text(get(site))),
        Put("", "default", KEY, b"v", if_absent=True),
        PutMany("", "default", ((KEY, b"v", None),), if_absent=True),
    )
    assert [error.code for error in errors] == ["too_large", "exists", "exists"]
    first, second = site.run(Delete("", "default", KEY), Delete("", "default", KEY))
    assert (type(first), type(second), site.names()) == (Written, KeyAbsent, [])


def test_a_delete_removes_members_that_arrived_before_their_header():
    """A delete that ignored members without a header would let the key appear when the header arrives."""
    author, site = Site("author"), Site()
    author.run(add(b"a"))
    site.merge([row for row in author.disk.entries.values() if row.keyspace == MEMBERS_KEYSPACE])

    assert isinstance(site.run(Delete("", "default", KEY))[0], Written)
    assert site.names() == []


def test_a_touch_expires_the_members():
    """`Touch` sets a collection TTL that survives later member writes, and returns the version that reads show."""
    site = Site()
    site.run(add(b"a"))
    (touched,) = site.run(Touch("", "default", KEY, 1000))
    assert version_text(touched.entry) == version_text(get(site))
    site.run(add(b"b"))

    site.wait(2)

    assert (get(site), site.names()) == (None, [])
    assert site.run(Touch("", "default", KEY, 1000)) == [KeyAbsent()]


def test_a_conflict_can_be_resolved_in_favour_of_a_collection():
    """Choosing the collection keeps its members, and removes the losing string from the conflict log."""
    other, site = Site("other"), Site()
    run_in_order((other, overwrite(b"lost")), (site, overwrite(None)), (site, add(*NAMES, value=bytes(4000))))
    site.pull(other)
    assert list(site.node.queries.root_store.conflict_log(b"", site.now)[DEFAULT_ID]) == [KEY]

    (outcome,) = site.run(Resolve("", "default", KEY, version_text(get(site)), None))

    assert isinstance(outcome, Written)
    assert (site.names(), site.node.queries.root_store.conflict_log(b"", site.now)) == (NAMES, {})


def test_a_client_cannot_write_a_header():
    """A value that looks like a collection header is rejected, as it would switch the cluster to the row format."""
    header = HEADERS[CollectionKind.SET]
    writes = (
        Put("", "default", KEY, header),
        PutMany("", "default", ((KEY, header, None),)),
        overwrite(header),
    )
    assert [error.code for error in Site().run(*writes)] == ["invalid"] * 3


def test_the_content_digest_covers_members():
    """Nodes whose members differ must not report the same digest. A collection still counts as one key."""
    author, site = Site("author"), Site()
    author.run(add(b"a"))
    site.pull(author)
    author.run(add(b"b"))
    assert (
        site.node.queries.root_store.content.content_digest
        != author.node.queries.root_store.content.content_digest
    )

    site.pull(author)

    assert (
        site.node.queries.root_store.content.content_digest
        == author.node.queries.root_store.content.content_digest
    )
    assert site.node.queries.root_store.content.keys == 1
