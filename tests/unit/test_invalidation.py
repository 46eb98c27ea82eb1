"""Tests of key globs against a reference implementation, and of the cache invalidation message."""

from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.core.effects import Disconnect, Invalidated, Send
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import Put
from peernode.protocol.invalidation import Glob, Invalidate, Invalidation
from peernode.protocol.limits import KEY_BYTES_MAX
from peernode.protocol.prefix_index import PrefixIndex

from .fixtures.node import Peer, Rig, effects_of, sent_messages

LETTERS = st.sampled_from(b"aab**?\\[\n")
"""A small alphabet, so that patterns often match keys. `[` and newline must have no special meaning."""

patterns = st.lists(LETTERS, max_size=10).map(bytes)
keys = st.lists(LETTERS, max_size=12).map(bytes)


@st.composite
def matching_patterns(draw: st.DrawFn, key: bytes) -> bytes:
    """Generate a pattern for `key` by escaping its bytes or replacing them with wildcards.

    Independent random patterns would seldom match.
    """
    wildcards = draw(
        st.lists(st.sampled_from([None, None, b"?", b"*"]), min_size=len(key), max_size=len(key))
    )
    return b"".join(wildcard or b"\\" + bytes([byte]) for wildcard, byte in zip(wildcards, key, strict=True))


def reference(pattern: bytes, key: bytes) -> bool:
    """Return whether `pattern` matches `key`, by trying every possible length for each `*`."""

    @cache
    def fits(p: int, k: int) -> bool:
        if p == len(pattern):
            return k == len(key)
        if pattern[p : p + 1] == b"*":
            return any(fits(p + 1, rest) for rest in range(k, len(key) + 1))
        if k == len(key):
            return False
        if pattern[p : p + 1] == b"?":
            return fits(p + 1, k + 1)
        if pattern[p : p + 1] == b"\\" and p + 1 < len(pattern):
            p += 1
        return pattern[p] == key[k] and fits(p + 1, k + 1)

    return fits(0, 0)


# Glob syntax


@given(patterns, keys)
def test_a_glob_matches_as_the_reference_does(pattern: bytes, key: bytes) -> None:
    """`Glob` finds every match although it never backtracks to an earlier `*`."""
    assert Glob(pattern).matches(key) == reference(pattern, key)


@given(keys.flatmap(lambda key: st.tuples(st.just(key), matching_patterns(key))))
def test_a_pattern_made_from_a_key_matches_it(pair: tuple[bytes, bytes]) -> None:
    """A matching key starts with the glob's literal prefix, so a cache needs to scan only that prefix."""
    key, pattern = pair
    glob = Glob(pattern)
    assert (glob.matches(key), key[: len(glob.prefix)]) == (True, glob.prefix)


@given(st.binary(max_size=20), st.binary(max_size=20))
def test_an_escaped_key_matches_that_key_alone(key: bytes, other: bytes) -> None:
    """A backslash makes the following byte a literal, whatever its value."""
    glob = Glob(b"".join(b"\\" + bytes([byte]) for byte in key))
    assert (glob.matches(key), glob.matches(other), glob.prefix) == (True, other == key, key)


@given(st.binary(max_size=20), st.binary(max_size=20))
def test_any_bytes_are_a_pattern(pattern: bytes, key: bytes) -> None:
    """Every byte string is a valid glob, and matches like the reference implementation."""
    assert Glob(pattern).matches(key) == reference(pattern, key)


def may_overlap(subscribed: Glob, invalidated: Glob) -> bool:
    index = PrefixIndex()
    index.add(subscribed.prefix, subscribed)
    return bool(index.overlapping(invalidated.prefix))


@given(keys.flatmap(lambda key: st.tuples(matching_patterns(key), matching_patterns(key))))
def test_globs_that_share_a_key_overlap(pair: tuple[bytes, bytes]) -> None:
    """Prefix filtering never hides an invalidation of a key that the subscriber's glob matches."""
    one, other = Glob(pair[0]), Glob(pair[1])
    assert (may_overlap(one, other), may_overlap(other, one)) == (True, True)


def test_globs_with_different_prefixes_do_not_overlap() -> None:
    """A subscriber does not receive invalidations for an unrelated key prefix."""
    assert not may_overlap(Glob(b"user/*"), Glob(b"group/*"))


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (b"user/*", b"user/", b"user"),
        (b"user/?/name", b"user/7/name", b"user/42/name"),
        (b"*.png", b"a/b.png", b"a/b.png.old"),
        (b"a*b*c", b"a-b-b-c", b"a-c-b"),
        (b"price\\*", b"price*", b"prices"),
        (b"list[1]", b"list[1]", b"list1"),
        (b"end\\", b"end\\", b"end"),
        (b"stra?e*", b"stra\xffe", "straße".encode()),
        (b"*", b"", None),
    ],
)
def test_examples(pattern: bytes, matching: bytes, other: bytes | None) -> None:
    """Typical globs match the keys that users would expect."""
    glob = Glob(pattern)
    assert glob.matches(matching)
    assert other is None or not glob.matches(other)


@pytest.mark.parametrize(
    "pattern", [b"*a" * 500 + b"b", b"*" * 1000 + b"b", b"*?" * 500 + b"b", b"*" + b"a" * 512 + b"b"]
)
def test_no_pattern_takes_exponential_time(pattern: bytes) -> None:
    """Worst-case patterns finish quickly on the longest key, where naive backtracking would never finish."""
    glob = Glob(pattern)
    assert [glob.matches(b"a" * KEY_BYTES_MAX) for _ in range(100)] == [False] * 100


# The message


def test_invalidation_is_sent_on_all_links() -> None:
    """An invalidation is one signed message, shared by all links."""
    rig, ann, bob = Rig().start(), Peer("ann"), Peer("bob")
    rig.join(ann)
    rig.join(bob)
    effects = rig.handle(Invalidate(b"user/*", True))

    ((links, payload),) = sent_messages(effects)
    assert sorted(links) == sorted(rig.links.values())
    assert payload == Invalidation(b"user/*", True)


def test_invalidation_does_not_overtake_earlier_writes() -> None:
    """Invalidations share the bulk queue with replicated writes, so a receiver that rereads finds the new value."""
    rig, ann = Rig().start(), Peer("ann")
    rig.join(ann)
    rig.handle(Put(None, "default", b"k", b"new"))
    written = effects_of(rig.commit(), Send)
    invalidated = effects_of(rig.handle(Invalidate(b"k", False)), Send)

    assert [send.bulk for send in written] == [send.bulk for send in invalidated] == [True]


def test_standalone_node_keeps_its_invalidation() -> None:
    """Without peers, an invalidation is sent on no link, but is numbered for the members that it meets later."""
    assert [send.links for send in effects_of(Rig().start().handle(Invalidate(b"k", False)), Send)] == [()]


def test_received_invalidation_becomes_an_effect() -> None:
    """A peer's invalidation becomes one `Invalidated` effect that names its author."""
    rig, ann = Rig().start(), Peer("ann")
    rig.join(ann)
    effects = rig.receive(ann, ann.envelope(Invalidation(b"k", False), seq=1))

    assert effects_of(effects, Invalidated) == [Invalidated(ann.node_id, b"k", False)]


@pytest.mark.parametrize("subject", [b"", b"k" * (KEY_BYTES_MAX + 1)])
def test_subject_of_invalid_length_closes_the_link(subject: bytes) -> None:
    """An empty invalidation subject is ambiguous, and an overlong one is too costly to match."""
    rig, ann = Rig().start(), Peer("ann")
    rig.join(ann)
    effects = rig.receive(ann, ann.envelope(Invalidation(subject, True)))

    assert [disconnect.reason for disconnect in effects_of(effects, Disconnect)] == [CloseReason.MALFORMED]
    assert effects_of(effects, Invalidated) == []
