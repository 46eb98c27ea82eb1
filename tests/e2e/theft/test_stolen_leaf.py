"""A thief with a leaf's directory can use its grants on keys and nothing else, until its user is removed."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product

import msgspec
import pytest
from msgspec.structs import replace

from peernode.client import Client, NotFound
from peernode.features.leaves.summary import BridgeSummary, Summary
from peernode.protocol.expiry_encoding import TIME_MS_MAX
from peernode.protocol.features.events.messages import Answer, Bid, FromLeaf
from peernode.protocol.features.leaves.link import PAYLOAD_BYTES_MAX
from peernode.protocol.features.leaves.messages import START, Open, Pull, Push, Row, Upload, Verdict, encode
from peernode.protocol.features.leaves.requests import ToLeaf
from peernode.protocol.keyspaces.definitions import DEFAULT_ID, SYSTEM_KEYSPACE, define
from peernode.protocol.limits import VERSION_BYTES_MAX
from peernode.protocol.wire.frames import HEADER, FrameKind, frame

from ...waiting import wait_until
from .conftest import FOREIGN_PREFIXES, POLICY_OF, SECRET, Scene, outside_grants
from .forgery import HIDDEN, Forger, version_row
from .thief import CORE, REQUESTS, SUMMARY, Closed, call_as_remote_client

ROUNDS = int(os.environ.get("THEFT_ROUNDS", "6"))
KEYS = (b"plain", b"counter", b"hash", b"new")


def test_the_directory_has_no_value_outside_the_grants(scene: Scene) -> None:
    """This covers the keys that were written before the leaf connected, and while it was connected."""
    content = b"".join(path.read_bytes() for path in scene.directory.rglob("*") if path.is_file())
    assert b"shop1/hash" in content
    assert SECRET not in content
    assert b"shop2/" not in content


def test_no_position_leads_out_of_a_range(scene: Scene) -> None:
    """A page that begins before its range, or before the hidden rows of a key, has only granted rows."""
    thief = scene.thief().open()
    keys = (
        b"",
        b"\0",
        b"a/hash",
        b"shop1",
        b"shop1/",
        b"shop1/counter",
        b"shop1/hash",
        b"shop1/plain",
        b"\xff",
    )
    for name, key, hidden, start in product(POLICY_OF, keys, (0, *HIDDEN), (b"", b"\0", b"\xff")):
        page = thief.pull(thief.keyspaces[name], b"shop1/", (key, hidden, start))
        assert all(row.key.startswith(b"shop1/") for row in page.rows)
    for key in (b"", b"services", b"services/db/1"):
        assert thief.pull(DEFAULT_ID, b"s", (key, 0, b"")).rows == []
    assert b"own" in thief.received
    assert SECRET not in thief.received
    assert b"shop2/" not in thief.received


def test_other_ranges_cannot_be_pulled(scene: Scene) -> None:
    """Asking for a range that was not granted closes the link."""
    sales = scene.thief().open().keyspaces["sales"]
    spans = [(sales, b""), (sales, b"shop1"), (SYSTEM_KEYSPACE, b""), (HIDDEN[0], b"")]
    for span in spans + [(define(name).id, b"shop1/") for name in ("cards", "local/notes", "bridges")]:
        with pytest.raises(Closed, match="protocol"):
            scene.thief().open().pull(*span)


def test_keys_outside_the_write_grants_are_refused(scene: Scene) -> None:
    """That includes readable keys, internal keyspaces, and granted keys that stay at a site."""
    thief = scene.thief().open()
    sales = thief.keyspaces["sales"]
    owners = [(sales, key) for key in (b"", *FOREIGN_PREFIXES)] + [(DEFAULT_ID, b"services/db/1")]
    owners += [(it, b"shop1/key") for it in (SYSTEM_KEYSPACE, *HIDDEN, thief.keyspaces["prices"])]
    owners += [(define(name).id, b"shop1/key") for name in ("cards", "local/notes", "bridges")]
    for owner, value in product(owners, (b"x", None)):
        row = Row(*owner, hlc=thief.now, value=value)
        assert thief.push([row]).verdict is Verdict.REFUSED
        assert thief.push([replace(row, keyspace=sales, key=b"shop1/x"), row]).verdict is Verdict.REFUSED


def test_a_prefix_cannot_claim_the_keyspace_of_a_bridge(scene: Scene) -> None:
    """The first write would make it an lww keyspace, which the bridges of all other sites cannot use."""
    thief = scene.thief().open()
    assert thief.push([Row(thief.keyspaces["sql"], b"shop1/x", hlc=thief.now, value=b"x")]).count == 0
    scene.owner.call("keyspace.create", name="sql", policy="manual")


@pytest.mark.long
def test_arbitrary_rows_change_nothing_else_and_lose_to_the_next_write(scene: Scene) -> None:
    """Reads, listings and watches outside the write grants stay the same on both members."""
    owner, thief, before = scene.owner, scene.thief().open(), outside_grants(scene.owner)
    watches = {name: scene.closing(owner.watch("shop2/", keyspace=name)) for name in POLICY_OF}
    for watch in watches.values():
        watch.initial()
    tokens, taken = {name: watch.token for name, watch in watches.items()}, 0
    for seed in range(ROUNDS):
        forger = Forger(seed)
        for _ in range(80):
            name, key = forger.rng.choice((*POLICY_OF, "sales", "sales")), forger.rng.choice(KEYS)
            keyspace, forger.now = thief.keyspaces[name], thief.now
            rows = forger.upload((keyspace, b"shop1/" + key), (keyspace, b"shop2/" + key), POLICY_OF[name])
            taken += thief.push(rows).count
        scene.await_other()
        with scene.members[seed % 2].connect() as node:
            assert outside_grants(node) == before, seed
            for name, key in product(POLICY_OF, KEYS):
                overwrite(node, name, b"shop1/" + key, b"%d" % seed)
    assert taken > 20 * ROUNDS
    assert SECRET not in thief.received
    for name, watch in watches.items():
        owner.put("shop2/end", "1", keyspace=name)
        assert watch.hear().key == b"shop2/end"
        resumed = scene.closing(owner.watch("shop2/", keyspace=name, resume=tokens[name]))
        assert resumed.hear()[:2] == ("put", b"shop2/end")


def overwrite(node: Client, keyspace: str, key: bytes, value: bytes) -> None:
    """Replace a key as its policy requires, and check that the new value is read."""
    if POLICY_OF[keyspace] == "fww":
        with suppress(NotFound):
            node.call("kv.delete", key=key, keyspace=keyspace)
    if POLICY_OF[keyspace] == "manual" and any(
        it["key"] == key for it in node.conflicts(key, keyspace=keyspace)
    ):
        node.call("kv.resolve", key=key, value=value, keyspace=keyspace)
    else:
        node.put(key, value, keyspace=keyspace)
    assert node.get(key, keyspace=keyspace).value == value, (keyspace, key)


@pytest.mark.parametrize("trick", ["revived", "named"])
def test_a_key_gets_no_more_versions_than_one_write_supersedes(scene: Scene, trick: str) -> None:
    """Deleted rows do not count as versions, but that makes no room for live ones."""
    thief = scene.thief().open()
    key = thief.keyspaces["both"], b"shop1/" + trick.encode()
    rows = [version_row(key, "manual", thief.now, name, b"x") for name in range(1000)]
    assert thief.push([replace(row, hlc=1, value=None) for row in rows]).count == 1
    if trick == "named":
        thief.push(
            [version_row(key, "manual", thief.now, 2000 + it, b"x", (*range(it, 1000, 2),)) for it in (0, 1)]
        )
        rows = [version_row(key, "manual", thief.now, name, b"x") for name in range(3000, 3900)]
    thief.push(rows)
    overwrite(scene.owner, "both", key[1], b"mine")


def test_the_versions_of_a_key_are_bounded_and_paid_for(scene: Scene) -> None:
    """Each upload makes the member read them all, so a push of many such uploads is taken in parts."""
    thief = scene.thief().open()
    key = thief.keyspaces["both"], b"shop1/large"
    rows = [
        version_row(key, "manual", thief.now, name, bytes([name]) * VERSION_BYTES_MAX) for name in range(36)
    ]
    assert thief.push(rows[:6]).count == 1
    assert thief.push(*[[version_row(key, "manual", thief.now, 99, b"x")]] * 100).count < 10
    assert thief.push(rows[6:]).verdict is Verdict.REFUSED
    assert thief.push(rows[6:33]).count == 1
    assert b"shop2/plain" in [it.key for it in scene.owner.scan(keyspace="both")]
    assert b"shop2/plain" in [it.key for it in scene.closing(scene.owner.watch(keyspace="both")).initial()]
    overwrite(scene.owner, "both", key[1], b"mine")


def test_removing_a_live_version_does_not_restart_the_watches_of_others(scene: Scene) -> None:
    """A member reports such a removal by making the whole keyspace's watchers start over."""
    thief, watch = scene.thief().open(), scene.closing(scene.owner.watch("shop2/", keyspace="both"))
    watch.initial()
    token = watch.token
    row = version_row((thief.keyspaces["both"], b"shop1/vanishing"), "manual", thief.now - 1, 0, b"x")
    assert thief.push([row]).count == 1
    thief.push([replace(row, hlc=thief.now, value=None)])
    scene.owner.put("shop2/next", "1", keyspace="both")
    resumed = scene.closing(scene.owner.watch("shop2/", keyspace="both", resume=token))
    assert watch.hear()[:2] == resumed.hear()[:2] == ("put", b"shop2/next")


def test_extreme_rows_do_not_break_a_listing_of_all_sites(scene: Scene) -> None:
    """The commands show a key from 1970 that asks to expire in 36 million years."""
    thief = scene.thief().open()
    row = Row(thief.keyspaces["sales"], b"shop1/\x1b[2J", hlc=1, value=b"\x1b[2J", expires_ms=TIME_MS_MAX)
    assert thief.push([row]).count == 1
    listing = scene.daemons.command("kv", "list", "--keyspace", "sales", "--node", "hub")
    assert "shop2/plain" in listing.stdout, listing.stderr


def test_a_leaf_answers_only_the_requests_that_select_it(scene: Scene) -> None:
    """It is not offered the others, and guessing their numbers does not help."""
    scene.owner.call("user.grant", name="shop1", level="read", scope="topics", prefix=b"job")
    thief, requester = scene.thief().open(), scene.closing(scene.hub.connect())
    with ThreadPoolExecutor() as pool, scene.other.connect() as responder:
        requests = scene.closing(responder.subscribe("job", answers=True))
        results = pool.submit(requester.request_members, "job", SECRET, to="other")
        request = next(iter(requests))
        own = pool.submit(scene.closing(scene.hub.connect()).request_members, "job", b"hello", to="shop1")
        offer = msgspec.msgpack.decode(thief.receive(REQUESTS), type=ToLeaf)
        for seq, is_selected in product(range(offer.offer.seq + 1), (False, True)):
            bid = Bid(offer.offer.run, seq, is_selected, "job", (1, 1), 0, 1)
            thief.send(REQUESTS, encode(FromLeaf.of(offer.requester, Answer(bid, b"forged"))))
        assert [(it.member, it.data) for it in own.result()] == [("shop1", b"forged")]
        requests.reply(request, b"real")
        assert [(it.member, it.data) for it in results.result()] == [("other", b"real")]
    assert SECRET not in thief.received


def test_malformed_input_closes_only_its_link(scene: Scene) -> None:
    """Frames, requests, sizes and counts beyond the limits are each a protocol error."""
    row = Row(1, b"k", hlc=1)
    requests = [
        Open(1, [], (0, 0)),
        Pull(1, bytes(2000), START, is_whole=True),
        Pull(1, b"", START, is_whole=True, origins=[(bytes(32), 0, 0, 0)] * 9000),
        Push([], 1 << 63, 0, is_last=True),
        Push([], 0, -1, is_last=True),
        Push([Upload(1, 1, [])], 1, 1, is_last=True),
        Push([Upload(1, 1, [row])] * 257, 1, 1, is_last=True),
        Push([Upload(1, 1, [row] * 2000)] * 2, 1, 1, is_last=True),
        Push([Upload(1, 1, [replace(row, value=bytes(300_000))])], 1, 1, is_last=True),
        Push([Upload(1, 1, [replace(row, hlc=1 << 62)])], 1, 1, is_last=True),
    ]
    frames = [
        frame(FrameKind.ENVELOPE, b"\0" + it)
        for it in (b"", b"\xc1", b"\x91" * 10**5, *map(encode, requests))
    ]
    frames += [frame(FrameKind[it], b"\1\2") for it in ("HELLO", "CLOSE", "JOIN", "COMPRESSED")]
    frames += [HEADER.pack(1 << 31, 1), HEADER.pack(0, 99), frame(FrameKind.ENVELOPE, b"\2") * 50]
    frames.append(frame(FrameKind.ENVELOPE, bytes([REQUESTS]) + b"\xc1"))
    frames.append(frame(FrameKind.PART, bytes(PAYLOAD_BYTES_MAX // 8)) * 9)
    for data in frames:
        with scene.thief().open() as thief:
            thief.write(data)
            assert thief.await_close() == "protocol", data[:40]
    (unopened := scene.thief()).send(CORE, encode(Push([], 1, 1, is_last=True)))
    assert unopened.await_close() == "protocol"
    assert scene.hub.state_of("other") == "alive"
    assert scene.thief().open().push().verdict is Verdict.TAKEN


def test_a_summary_is_only_text(scene: Scene) -> None:
    """It cannot control the terminal, add a line to the list, or change the leaf's user."""
    thief, text = scene.thief().open(), "\x1b[2J\nshop2 current"
    bridges = [BridgeSummary(text, text, text, "idle", text)]
    thief.send(SUMMARY, msgspec.msgpack.encode(Summary(text, text, False, {text: text}, [text], bridges)))
    wait_until(lambda: scene.owner.call("leaf.list")["items"][0]["version"] == text)
    listing = scene.daemons.command("leaf", "list", "--node", "hub").stdout
    assert "\x1b" not in listing
    assert [line.split()[0] for line in listing.splitlines()] == ["USER", "shop1"]


def test_the_certificate_is_no_remote_client(scene: Scene) -> None:
    """It would have the grants that a leaf lacks, such as sending requests to other sites."""
    scene.owner.call("user.grant", name="shop1", level="write", scope="topics")
    scene.await_other()
    calls = {
        "kv.get": {"key": b"services/db/1"},
        "event.publish": {"topic": b"run", "data": b""},
        "members.list": {},
    }
    for member, (method, params) in product(scene.members, calls.items()):
        assert b"not_allowed" in call_as_remote_client(scene.directory, member, method, **params)


def test_nothing_passes_after_the_user_is_removed(own_scene: Scene) -> None:
    """Links end on every member, opened or not. A new user of the same name does not revive the certificate."""
    scene = own_scene
    thieves = [scene.thief(scene.other).open(), *map(scene.thief, scene.members)]
    sales, now = thieves[0].keyspaces["sales"], thieves[0].now
    scene.owner.call("user.remove", name="shop1")
    scene.owner.put("tea", SECRET, keyspace="prices")
    scene.await_other()
    for _ in range(2):
        for thief in (*thieves, *map(scene.thief, scene.members)):
            thief.send(CORE, encode(Open(1, [], (0, 0))))
            thief.send(
                CORE, encode(Push([Upload(1, 1, [Row(sales, b"shop1/late", 0, now, b"x")])], 1, 1, True))
            )
            thief.await_close()
            assert SECRET not in thief.received
        for member in scene.members:
            assert b"not_allowed" in call_as_remote_client(scene.directory, member, "members.list")
            with member.connect() as node:
                assert node.get("shop1/late", keyspace="sales") is None
        if not scene.owner.call("user.list"):
            scene.owner.call("user.add", name="shop1")
            scene.owner.call("user.grant", name="shop1", level="write", scope="keys", keyspace="sales")
            scene.await_other()
