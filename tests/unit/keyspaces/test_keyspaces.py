"""Tests of keyspace definitions, their ids, and name resolution."""

from hashlib import blake2b
from itertools import permutations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import (
    KeyspaceDefinition,
    decode,
    define,
    encode,
    implicit_name_key,
)
from peernode.protocol.keyspaces.index import Keyspaces
from peernode.protocol.keyspaces.policies import COORDINATED
from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.limits import KEY_BYTES_MAX, KEYSPACE_CHARS_MAX, VOTERS_MAX
from peernode.protocol.types import NodeId

VOTERS = [VoterId(NodeId(bytes([n]) * 32), bytes([n]) * 16) for n in range(VOTERS_MAX + 2)]
BANK = define("bank", COORDINATED, VOTERS[:3])
OTHER_BANK = define("bank", COORDINATED, VOTERS[1:4])
PLAIN = define("plain")


def table(*definitions: KeyspaceDefinition) -> Keyspaces:
    keyspaces = Keyspaces()
    for definition in definitions:
        keyspaces.apply_entry(definition.key, encode(definition))
    return keyspaces


def raw_definition(name: object, policy: object, parameters: object) -> tuple[bytes, bytes]:
    """Return the system keyspace (key, value) of an arbitrary definition, with a matching hash in the key."""
    value = msgspec.msgpack.encode((name, policy, parameters))
    digest = blake2b(value, digest_size=8, person=b"pn/keyspace").digest()
    keyspace = int.from_bytes(digest, "big") >> 1
    return str(name).encode() + b"\0" + keyspace.to_bytes(8, "big"), value


def error_code(resolved: KeyspaceDefinition | RequestError) -> str:
    assert isinstance(resolved, RequestError)
    return resolved.code


# Ids


def test_ids_are_the_same_in_every_build() -> None:
    """Keyspace ids are stored and sent to peers, so they must never change."""
    assert define("default").id == 4874831202962543107
    assert BANK.id == 1952815917945093934


def test_every_field_affects_the_id() -> None:
    """Definitions that differ in name, policy or voters have different ids, so their data never mixes."""
    restored = VoterId(VOTERS[0].node, b"another store id")
    definitions = [
        BANK,
        OTHER_BANK,
        define("bank"),
        define("bank", "fww"),
        define("bank2", COORDINATED, VOTERS[:3]),
        define("bank", COORDINATED, VOTERS[:1]),
        define("bank", COORDINATED, [restored]),
    ]
    assert len({definition.id for definition in definitions}) == len(definitions)


def test_the_order_of_voters_does_not_matter() -> None:
    """The voters of a definition are a set, stored sorted by node id."""
    for voters in permutations(VOTERS[:3]):
        assert define("bank", COORDINATED, voters) == BANK
    assert [voter.node[0] for voter in BANK.voters] == [0, 1, 2]


def test_longest_name_fits_into_a_key() -> None:
    """The longest keyspace name fits into a key even with four bytes per character."""
    assert len(define("\U0001f600" * KEYSPACE_CHARS_MAX).key) <= KEY_BYTES_MAX


# Stored definitions


@given(st.text(min_size=1, max_size=9).filter(str.isprintable), st.sampled_from([0, 1, 3, 5, 7]))
def test_definition_round_trip(name: str, voters: int) -> None:
    """A definition survives encoding and decoding, and its key contains its hash."""
    definition = define(name, COORDINATED, VOTERS[:voters]) if voters else define(name)
    assert decode(definition.key, encode(definition)) == definition
    assert raw_definition("bank", COORDINATED, {"voters": BANK.voters}) == (BANK.key, encode(BANK))


INVALID_DEFINITIONS = {
    "dropped": (BANK.key, None),
    "nothing": (BANK.key, b""),
    "no MessagePack": (BANK.key, b"\xc1"),
    "another's key": (OTHER_BANK.key, encode(BANK)),
    "a longer value": (BANK.key, encode(BANK) + b"\x00"),
    "a number for a name": raw_definition(1, "lww", {}),
    "no name": raw_definition("", "lww", {}),
    "a long name": raw_definition("n" * (KEYSPACE_CHARS_MAX + 1), "lww", {}),
    "a name that clears the screen": raw_definition("\x1b[2J", "lww", {}),
    "an lww keyspace with voters": raw_definition("bank", "lww", {"voters": BANK.voters}),
    "a coordinated one without": raw_definition("bank", COORDINATED, {}),
    "two voters": raw_definition("bank", COORDINATED, {"voters": VOTERS[:2]}),
    "nine voters": raw_definition("bank", COORDINATED, {"voters": VOTERS[:9]}),
    "one voter three times": raw_definition("bank", COORDINATED, {"voters": VOTERS[:1] * 3}),
    "voters out of order": raw_definition("bank", COORDINATED, {"voters": BANK.voters[::-1]}),
    "a voter without a store": raw_definition("bank", COORDINATED, {"voters": [(bytes(32), b"")]}),
    "an unknown parameter": raw_definition("bank", COORDINATED, {"voters": BANK.voters, "more": 1}),
}


@pytest.mark.parametrize("case", INVALID_DEFINITIONS)
def test_invalid_definition_is_ignored(case: str) -> None:
    """Any member can write junk to the system keyspace. That must not affect the existing definitions."""
    key, value = INVALID_DEFINITIONS[case]
    assert decode(key, value) is None
    keyspaces = table(PLAIN)
    keyspaces.apply_entry(key, value)
    assert keyspaces.all() == [PLAIN]


@given(st.binary(max_size=12), st.none() | st.binary(max_size=12))
def test_table_tolerates_arbitrary_bytes(key: bytes, value: bytes | None) -> None:
    """Arbitrary keys and values from a peer leave the keyspace table unchanged."""
    keyspaces = table(BANK, PLAIN)
    keyspaces.apply_entry(key, value)
    keyspaces.apply_entry(key + PLAIN.key[-9:], value)
    assert (keyspaces.all(), keyspaces.by_id(PLAIN.id)) == ([BANK, PLAIN], PLAIN)


# Names


def test_a_name_without_a_definition_is_an_lww_keyspace() -> None:
    """An implicit keyspace equals an explicit last-write-wins one, so creating it later moves no data."""
    assert table().resolve("plain") == PLAIN == table(PLAIN).resolve("plain")


def test_names_are_unicode_normalized() -> None:
    """A name resolves to its composed form, unless a keyspace already exists under the decomposed form."""
    composed, decomposed = define("caf\u00e9"), define("cafe\u0301")
    assert table().resolve(decomposed.name) == table().resolve_local(decomposed.name) == composed
    assert table(decomposed).resolve(decomposed.name) == decomposed
    assert Keyspaces(lambda keyspace: keyspace == decomposed.id).resolve(decomposed.name) == decomposed


def test_a_keyspace_that_was_not_created_is_known_by_its_name() -> None:
    """An implicit keyspace is shown by its stored name, or else its id. A name with a wrong hash is ignored.

    Once the name has an explicit definition, there is no implicit name.
    """
    keyspaces = table()
    assert keyspaces.implicit_name(PLAIN.id) == f"{PLAIN.id:016x}"
    keyspaces.apply_entry(implicit_name_key(PLAIN)[:-1] + b"?", b"")
    assert keyspaces.should_store_name(PLAIN)
    keyspaces.apply_entry(implicit_name_key(PLAIN), b"")
    assert (keyspaces.implicit_name(PLAIN.id), keyspaces.should_store_name(PLAIN)) == ("plain", False)
    assert keyspaces.resolve("plain") == PLAIN
    keyspaces.apply_entry(PLAIN.key, encode(PLAIN))
    assert keyspaces.implicit_name(PLAIN.id) is None


def test_name_resolves_to_its_only_definition() -> None:
    """A definition can be looked up by name and by id until it is dropped."""
    keyspaces = table(BANK)
    assert (keyspaces.resolve("bank"), keyspaces.by_id(BANK.id), len(keyspaces)) == (BANK, BANK, 1)
    keyspaces.apply_entry(BANK.key, None)
    assert (keyspaces.resolve("bank"), keyspaces.by_id(BANK.id)) == (define("bank"), None)


@pytest.mark.parametrize("dropped", [BANK, OTHER_BANK])
def test_name_with_two_definitions_conflicts_until_one_is_dropped(dropped: KeyspaceDefinition) -> None:
    """After concurrent creates, the conflict error lists both ids so that the operator can choose one."""
    keyspaces = table(BANK, OTHER_BANK, PLAIN)
    resolved = keyspaces.resolve("bank")
    assert error_code(resolved) == "conflict"
    assert isinstance(resolved, RequestError)
    assert all(f"{definition.id:016x}" in resolved.message for definition in (BANK, OTHER_BANK))
    assert resolved.hint.endswith(f"peernode keyspace keep bank --id {min(BANK.id, OTHER_BANK.id):016x}")
    assert keyspaces.resolve("plain") == PLAIN

    keyspaces.apply_entry(dropped.key, None)
    (left,) = {BANK, OTHER_BANK} - {dropped}
    assert keyspaces.resolve("bank") == left


def test_conflict_message_stays_short() -> None:
    """The conflict message is bounded, because any member can create many definitions of one name."""
    keyspaces = table(*(define("bank", COORDINATED, [voter]) for voter in VOTERS))
    resolved = keyspaces.resolve("bank")
    assert isinstance(resolved, RequestError)
    assert f"{len(VOTERS)} times" in resolved.message
    assert len(resolved.message) < 200


def test_unknown_policy_is_kept_but_unsupported() -> None:
    """A definition with a future policy is verified and kept, but using it fails with `unsupported_version`."""
    key, value = raw_definition("later", "newest", {"more": [1]})
    keyspaces = table()
    keyspaces.apply_entry(key, value)
    (definition,) = keyspaces.all()
    assert (definition.name, definition.policy, definition.key) == ("later", "newest", key)
    assert error_code(keyspaces.resolve("later")) == "unsupported_version"


@pytest.mark.parametrize("name", ["", "n" * (KEYSPACE_CHARS_MAX + 1), "a\0b", "a\nb", "\ud800"])
def test_invalid_name_is_rejected(name: str) -> None:
    """Empty, overlong and unprintable keyspace names are rejected."""
    assert error_code(table().resolve(name)) in ("invalid", "too_large")
