"""Keyspace definitions: their ids, their encoding, and the rules for their names. index.py resolves names.

A *definition* consists of a name, a conflict policy and the policy's parameters. It is immutable and
content-addressed: its hash is the keyspace's id. If both sides of a network partition create a keyspace with the
same name, they have therefore created either the same keyspace, or two whose data never mix. In the second case,
requests that use the name fail until an operator chooses one. For peernode's built-in keyspaces the choice is
automatic: the earliest definition wins, and the others are dropped (see kv/keyspace_admin.py).

Definitions are entries of the system keyspace, keyed by name and id. One whose hash does not match its key is
ignored. A name without a definition denotes an *implicit* keyspace with the policy `lww`, so most keyspaces need
not be created. The first write to an implicit keyspace stores its name, which cannot be derived from the id. Reads
of the local replica accept an id in place of a name, so the data of a dropped keyspace stays readable.

A definition lists the voters of the first epoch. epochs.py tracks later voters.
"""

from collections.abc import Container, Iterable
from functools import lru_cache
from hashlib import blake2b
from shlex import quote
from unicodedata import normalize

import msgspec

from ..errors import DECODE_ERRORS, RequestError
from ..limits import KEYSPACE_CHARS_MAX, KEYSPACE_IDS_CACHED_MAX
from .placement import SHARDED, Placement, decode_placement
from .policies import COORDINATED, LWW, POLICIES, UNKNOWN_POLICY, Policy
from .voter_identity import VoterId, check_voters

DEFAULT_KEYSPACE = "default"

SYSTEM_KEYSPACE = 0
"""The id of the keyspace for internal metadata. Its entries replicate normally, but are not counted or listed."""

INTERNAL_KEY_PREFIX = b"\0"
"""The first byte of the system keyspace's keys that define no keyspace, such as those of epochs, tickets and users.

It cannot clash with the key of a keyspace definition, which starts with a printable name.
"""

ID_BYTES = 8

IMPLICIT_NAME_BIT = 1 << 63
"""A bit that no keyspace id has.

Set in the id part of a definition key, it marks an entry that only records the name of an implicit keyspace (one
written to without being created).
"""

LOCKS_KEYSPACE = "locks"
"""The name of the keyspace that stores clients' distributed locks (see peernode/features/locks/methods.py)."""

BUILTIN_NAMES = (LOCKS_KEYSPACE,)
"""The names of the coordinated keyspaces that peernode creates automatically."""

COUNTERS_KEYSPACE = (1 << 63) - 1
"""The id of the internal keyspace for counter increments, kept per node and process start.

A collision with the hash of a definition is practically impossible.
"""

SIBLINGS_KEYSPACE = COUNTERS_KEYSPACE - 1
"""The reserved id of the internal keyspace for siblings: concurrent values that await resolution."""

CONFLICT_LOG_KEYSPACE = COUNTERS_KEYSPACE - 2
"""The reserved id of the internal keyspace for values that lost against concurrent writes, or were replaced."""

MEMBERS_KEYSPACE = COUNTERS_KEYSPACE - 3
"""The id of the internal keyspace for the rows of hashes, sets and sorted sets (see collections/layout.py)."""

INTERNAL_KEYSPACES = frozenset(
    {SYSTEM_KEYSPACE, COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE, CONFLICT_LOG_KEYSPACE, MEMBERS_KEYSPACE}
)
"""The ids of the keyspaces whose entries are internal rows rather than user keys."""


class KeyspaceDefinition(msgspec.Struct, frozen=True):
    """The immutable name, policy and initial voters of a keyspace.

    Create instances with `define` or `decode`, which ensure that `id` is the hash of the other fields.
    """

    id: int
    name: str
    policy: str
    voters: tuple[VoterId, ...] = ()
    """The voters of the first epoch, sorted by node id.

    Empty if the policy has no voters or is unknown to this node.
    """
    placement: Placement | None = None
    """How the keyspace is sharded, or None if every member stores all of it."""

    @property
    def rules(self) -> Policy:
        """What the keyspace's policy allows."""
        return POLICIES.get(self.policy, UNKNOWN_POLICY)

    @property
    def key(self) -> bytes:
        """The key under which this definition is stored in the system keyspace."""
        return _key(self.name, self.id)


class StoredDefinition(msgspec.Struct, frozen=True):
    """A keyspace definition and the timestamp of the entry that stores it."""

    definition: KeyspaceDefinition
    timestamp: int

    @property
    def rank(self) -> tuple[int, int]:
        """A sort key that puts the oldest definition first, identically on all nodes with the same entries."""
        return self.timestamp, self.definition.id


def define(name: str, policy: str = LWW, voters: Iterable[VoterId] = ()) -> KeyspaceDefinition:
    """Build a keyspace definition, computing its id as the hash of its name, policy and voters."""
    ordered = tuple(sorted(voters))
    return KeyspaceDefinition(_hash(_encode(name, policy, ordered)), name, policy, ordered)


def purge_command(definition: KeyspaceDefinition) -> str:
    """Return the command that erases the replicas of a sharded keyspace, for use in a hint."""
    return f"peernode keyspace drop {quote(definition.name)} --id {id_text(definition.id)} --purge"


def define_sharded(name: str, placement: Placement) -> KeyspaceDefinition:
    """Return the definition of a sharded keyspace, whose id depends on its name and its placement."""
    definition = KeyspaceDefinition(0, name, LWW, placement=placement)
    return msgspec.structs.replace(definition, id=_hash(encode(definition)))


def define_unpurged(name: str, placement: Placement, purged: Container[int]) -> KeyspaceDefinition:
    """Return the definition of a sharded keyspace, in its first generation whose id is not in `purged`."""
    definition = define_sharded(name, placement)
    generation = 0
    while definition.id in purged:
        generation += 1
        definition = define_sharded(name, msgspec.structs.replace(placement, generation=generation))
    return definition


def is_bridge_default(name: str) -> bool:
    """Return whether a bridge creates a keyspace of this name by default."""
    return name in ("files", "sql") or name.startswith("sql/")


def normal_form(name: str) -> str:
    """Return a name stripped and in NFC. One that would be too long anyway is left for `check_name` to reject.

    Normalizing takes quadratic time, and NFC composes at most four characters into one.
    """
    stripped = name.strip()
    return normalize("NFC", stripped) if len(stripped) <= 4 * KEYSPACE_CHARS_MAX else name


def implicit_definition(name: str) -> KeyspaceDefinition | RequestError:
    """Return the `lww` definition used for a name that was never created, or an error if it is invalid."""
    return check_name(name) or _define_cached(name)


_define_cached = lru_cache(KEYSPACE_IDS_CACHED_MAX)(define)


def encode(definition: KeyspaceDefinition) -> bytes:
    if definition.placement is not None:
        return _encode_value((definition.name, SHARDED, definition.placement))
    return _encode(definition.name, definition.policy, definition.voters)


def decode(key: bytes, value: bytes | None) -> KeyspaceDefinition | None:
    """Decode the keyspace definition in a system keyspace entry. Return None if deleted or invalid."""
    if value is None:
        return None
    try:
        name, policy, raw = _decoder.decode(value)
        keyspace = _hash(value)
        if key != _key(name, keyspace) or check_name(name) is not None:
            return None
        if policy == SHARDED and (placement := decode_placement(raw)) is not None:
            return KeyspaceDefinition(keyspace, name, LWW, placement=placement)
        if policy not in POLICIES:
            return KeyspaceDefinition(keyspace, name, policy)
        voters = _parameters_decoder.decode(raw).voters
    except DECODE_ERRORS:
        return None
    definition = define(name, policy, voters)
    has_voters = definition.rules.has_voters
    is_valid = definition.id == keyspace and check_voters(voters) is None if has_voters else not voters
    return definition if is_valid else None


def check_name(name: str) -> RequestError | None:
    if not name:
        return RequestError("invalid", "the name of a keyspace is empty")
    if len(name) > KEYSPACE_CHARS_MAX:
        return RequestError(
            "too_large", f"the keyspace name has {len(name)} characters; the limit is {KEYSPACE_CHARS_MAX}"
        )
    if not name.isprintable():
        return RequestError("invalid", f"the keyspace name {name!r} has characters that cannot be printed")
    return None


def id_text(keyspace: int) -> str:
    """Format a keyspace id for display, as 16 hexadecimal digits."""
    return f"{keyspace:016x}"


class _Parameters(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    voters: tuple[VoterId, ...] = ()


_encode_value = msgspec.msgpack.encode
_decoder = msgspec.msgpack.Decoder(tuple[str, str, msgspec.Raw])
_parameters_decoder = msgspec.msgpack.Decoder(_Parameters)


def _encode(name: str, policy: str, voters: tuple[VoterId, ...]) -> bytes:
    return _encode_value((name, policy, _Parameters(voters)))


def _hash(encoded: bytes) -> int:
    """Return the id for an encoded definition: 63 bits of its hash, but never 0 (the system keyspace)."""
    digest = blake2b(encoded, digest_size=ID_BYTES, person=b"pn/keyspace").digest()
    return int.from_bytes(digest, "big") >> 1 or 1


def key_prefix(name: str) -> bytes:
    """Return the system keyspace key prefix that matches exactly the definitions called `name`."""
    return name.encode() + b"\0"


def _key(name: str, keyspace: int) -> bytes:
    return key_prefix(name) + keyspace.to_bytes(ID_BYTES, "big")


def implicit_name_key(definition: KeyspaceDefinition) -> bytes:
    """Return the system keyspace key that records the name of a keyspace used without being created."""
    return _key(definition.name, definition.id | IMPLICIT_NAME_BIT)


def are_builtin(definitions: Iterable[StoredDefinition]) -> bool:
    """Return whether all `definitions` are of coordinated keyspaces that peernode creates itself."""
    return all(
        definition.definition.name in BUILTIN_NAMES and definition.definition.policy == COORDINATED
        for definition in definitions
    )


def require_supported(definition: KeyspaceDefinition) -> KeyspaceDefinition | RequestError:
    """Return `definition`, or an error if this version of peernode does not support its policy."""
    if definition.placement is not None:
        text = f"the keyspace {definition.name!r} is sharded, and this request does not work on a sharded keyspace"
        return RequestError("invalid", text, "use a keyspace that is not sharded")
    if definition.policy in POLICIES:
        return definition
    supported = ", ".join(POLICIES)
    return RequestError(
        "unsupported_version",
        f"the keyspace {definition.name!r} has the policy {definition.policy!r}; this node supports only {supported}",
        "run a newer version on this node, or use another member",
    )


def keep_command(name: str, keyspace: int) -> str:
    """Return the shell command that resolves a name conflict by keeping the keyspace with this id."""
    id_option = f"--id {id_text(keyspace)}"
    arguments = f"{id_option} -- {quote(name)}" if name.startswith("-") else f"{quote(name)} {id_option}"
    return f"peernode keyspace keep {arguments}"


DEFAULT_ID = define(DEFAULT_KEYSPACE).id
