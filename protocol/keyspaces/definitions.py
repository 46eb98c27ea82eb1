"""Keyspace definitions, and the resolution of keyspace names.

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

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2b
from shlex import quote
from unicodedata import normalize

import msgspec

from ..access.directory import UserDirectory
from ..access.rows import is_access_key
from ..core.completeness import StoreCompleteness
from ..errors import DECODE_ERRORS, RequestError
from ..limits import KEYSPACE_CHARS_MAX, KEYSPACE_IDS_CACHED_MAX, KEYSPACES_MAX
from .epochs import EPOCH_KEY_PREFIX, Epochs
from .placement import SHARDED, Placement, decode_placement
from .policies import COORDINATED, LWW, POLICIES, UNKNOWN_POLICY, Policy
from .shard_directory import NAME_PREFIX, PLACEMENT_PREFIX, PURGED_PREFIX, ShardDirectory
from .voter_identity import VoterId, check_voters

DEFAULT_KEYSPACE = "default"

SYSTEM_KEYSPACE = 0
"""The id of the keyspace for internal metadata. Its entries replicate normally, but are not counted or listed."""

ID_BYTES = 8

IMPLICIT_NAME_BIT = 1 << 63
"""A bit that no keyspace id has.

Set in the id part of a definition key, it marks an entry that only records the name of an implicit keyspace (one
written to without being created).
"""

LOCKS_KEYSPACE = "locks"
"""The name of the keyspace that stores clients' distributed locks (see peernode/api/data/lock.py)."""

BUILTIN_NAMES = (LOCKS_KEYSPACE,)
"""The names of the coordinated keyspaces that peernode creates automatically."""

CONFLICT_IDS_SHOWN = 4
"""The maximum number of ids listed in the error about conflicting definitions of a keyspace.

More would not help, and any member can create more definitions.
"""

COUNTERS_KEYSPACE = (1 << 63) - 1
"""The id of the internal keyspace for counter increments, kept per node and process start.

A collision with the hash of a definition is practically impossible.
"""

SIBLINGS_KEYSPACE = COUNTERS_KEYSPACE - 1
"""The reserved id of the internal keyspace for siblings: concurrent values that await resolution."""

CONFLICT_LOG_KEYSPACE = COUNTERS_KEYSPACE - 2
"""The reserved id of the internal keyspace for values that lost against concurrent writes."""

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


class Keyspaces:
    """An index of the locally stored keyspace definitions, which resolves names to keyspaces.

    `epochs` tracks their voter changes. `holds_keys(id)` returns whether a keyspace contains any keys.
    `version` increases whenever a definition or the voters of a keyspace may have changed.
    """

    def __init__(self, holds_keys: Callable[[int], bool] = lambda keyspace: False) -> None:
        self._holds_keys, self.version = holds_keys, 0
        self._by_name: dict[str, dict[bytes, StoredDefinition]] = {}
        self._effective: dict[str, KeyspaceDefinition | RequestError] = {}
        """The definition in effect for each name without an unresolved conflict, or an error if its policy is
        unsupported.
        """
        self._by_id: dict[int, KeyspaceDefinition] = {}
        self._dropped: dict[int, KeyspaceDefinition] = {}
        """Definitions that were dropped since this node started, the oldest first."""
        self._name_by_id_text: dict[str, str] = {}
        """The name of every keyspace that was ever created, keyed by its id in hexadecimal."""
        self._implicit_names: dict[int, str] = {}
        """The names, by id, of implicit keyspaces: those that were written to without being created."""
        self._resolve_cache: dict[str, KeyspaceDefinition] = {}
        """Successful results of `resolve` for normalized names, cached because every request resolves a name."""
        self.sharded: dict[int, KeyspaceDefinition] = {}
        """The definitions of the sharded keyspaces, by id."""
        self.placed: dict[int, KeyspaceDefinition] = {}
        """The sharded keyspaces that have replicas, by id: those in `sharded`, and dropped ones until their purge."""
        self._reserved: dict[str, RequestError] = {}
        """The errors for the names and ids of sharded keyspaces, which must never refer to the root store."""
        self.shard_directory = ShardDirectory()
        self.epochs, self.users = Epochs(), UserDirectory()
        self.completeness = StoreCompleteness()
        """The completeness of the store that holds the definitions.

        While it is outdated, an unknown name is not treated as an implicit `lww` keyspace: the real keyspace might
        have voters, which would never see the write.
        """

    def __len__(self) -> int:
        return len(self._by_id)

    def apply_corrupt_entry(self, key: bytes) -> bool:
        """Record that a row of the system keyspace is corrupt, and return whether the node can run without it.

        It can run without a row that defines a user: logins are then suspended, but the node keeps its data.
        """
        if type(key) is not bytes or not is_access_key(key):  # damage can change a column's type
            return False
        self.users.apply_entry(key, None)
        return True

    def apply_entry(self, key: bytes, value: bytes | None, timestamp: int = 0) -> None:
        """Update the index with the current value of a system keyspace key. None means a deleted key."""
        self.version += 1
        if key.startswith(EPOCH_KEY_PREFIX):
            self.epochs.apply_entry(key, value)
            self.users.apply_entry(key, value)
            self.shard_directory.apply_entry(key, value)
            if key.startswith((NAME_PREFIX, PLACEMENT_PREFIX, PURGED_PREFIX)):
                keyspace = int.from_bytes(key[-ID_BYTES:], "big")
                if keyspace in self.sharded and keyspace in self.shard_directory.purged:
                    self.apply_entry(self.sharded[keyspace].key, None)
                self._update_placed(keyspace)
                self._reserve_sharded_name(keyspace)
            return
        self._resolve_cache.clear()
        name = key[: -ID_BYTES - 1].decode(errors="replace")
        if int.from_bytes(key[-ID_BYTES:], "big") & IMPLICIT_NAME_BIT:
            self._apply_implicit_name(name, key, value)
            return
        definitions = self._by_name.setdefault(name, {})
        old, new = definitions.pop(key, None), decode(key, value)
        if new is not None and not (new.placement and new.id in self.shard_directory.purged):
            definitions[key], self._by_id[new.id] = StoredDefinition(new, timestamp), new
            if new.placement is not None:
                self.sharded[new.id] = self.placed[new.id] = new
        elif old is not None:
            self._drop(old.definition)
        if check_name(name) is None:
            self._name_by_id_text[id_text(int.from_bytes(key[-ID_BYTES:], "big"))] = name
        self._effective.pop(name, None)
        if not definitions:
            del self._by_name[name]
        elif len(definitions) == 1 or are_builtin(definitions.values()):
            self._effective[name] = require_supported(
                min(definitions.values(), key=lambda stored: stored.rank).definition
            )

    @classmethod
    def of_shard(cls, definition: KeyspaceDefinition) -> Keyspaces:
        """Return the keyspaces of a shard replica's own store, in which the sharded keyspace is an ordinary one."""
        keyspaces, local = cls(), msgspec.structs.replace(definition, placement=None)
        keyspaces._by_name[local.name] = {local.key: StoredDefinition(local, 0)}
        keyspaces._by_id[local.id] = keyspaces._effective[local.name] = local
        return keyspaces

    def find_sharded(self, name: str) -> KeyspaceDefinition | None:
        """Return the sharded keyspace with this name, unless there is none or the name has several definitions.

        `resolve` rejects such a name, so that a feature which is unaware of shards cannot use the root store for it.
        """
        stored = list(self._by_name.get(self.normalize_name(name), {}).values()) if self.sharded else []
        return self.sharded.get(stored[0].definition.id) if len(stored) == 1 else None

    def define_unpurged(self, name: str, placement: Placement) -> KeyspaceDefinition:
        """Return the definition of a sharded keyspace, in its first generation that has not been purged."""
        definition, generation = define_sharded(name, placement), 0
        while definition.id in self.shard_directory.purged:
            generation += 1
            definition = define_sharded(name, msgspec.structs.replace(placement, generation=generation))
        return definition

    def _update_placed(self, keyspace: int) -> None:
        if keyspace in self.sharded:
            return
        self.placed.pop(keyspace, None)
        directory = self.shard_directory
        name, placement = directory.names.get(keyspace), directory.placements.get(keyspace)
        is_kept = keyspace not in directory.purged
        if is_kept and name and placement and (definition := define_sharded(name, placement)).id == keyspace:
            self.placed[keyspace] = definition

    def _reserve_sharded_name(self, keyspace: int) -> None:
        """Reject a sharded keyspace's id, and its name after a drop, when writes to it would reach all members."""
        if (name := self.shard_directory.names.get(keyspace)) is None:
            return
        self._resolve_cache.clear()
        # Keys that an uninformed member wrote under the name must stay readable, by the implicit keyspace's id.
        self._name_by_id_text[id_text(define(name).id)] = name
        create = f"peernode keyspace create {quote(name)} --shards N"
        kept = next((it for it in self.placed.values() if it.name == name), None)
        self._reserved[name] = RequestError(
            "invalid",
            f"the sharded keyspace {name!r} was dropped, and its name cannot be used until it is created again",
            f"to get its keys back, repeat the original options: {create}; to erase them: {purge_command(kept)}"
            if kept
            else f"run: {create}",
        )
        self._reserved[id_text(keyspace)] = RequestError(
            "invalid",
            f"{id_text(keyspace)} is the id of the sharded keyspace {name!r}, which cannot be read by id",
            "use its name; if it was dropped, first create it again with the original options",
        )

    def _apply_implicit_name(self, name: str, key: bytes, value: bytes | None) -> None:
        resolved = implicit_definition(name)
        if isinstance(resolved, KeyspaceDefinition) and key == implicit_name_key(resolved):
            self._implicit_names.pop(resolved.id, None)
            if value is not None:
                self._implicit_names[resolved.id] = name

    def should_store_name(self, keyspace: KeyspaceDefinition) -> bool:
        """Return whether a keyspace's name is not stored yet, and the limit on stored names allows it."""
        is_known = (
            keyspace.name == DEFAULT_KEYSPACE
            or keyspace.id in self._implicit_names
            or keyspace.id in self._by_id
        )
        return not is_known and len(self._implicit_names) < KEYSPACES_MAX

    def is_lww(self, keyspace: int) -> bool:
        """Return whether a keyspace is known to have the last-write-wins (`lww`) policy."""
        definition = self._by_id.get(keyspace)
        if definition is not None:
            return definition.policy == LWW
        return keyspace in self._implicit_names or keyspace == DEFAULT_ID

    def name_of(self, keyspace: int) -> str | None:
        """Return the name of a created or implicit keyspace, or None if it was dropped or replaced."""
        if (definition := self._by_id.get(keyspace)) is not None:
            return definition.name
        return DEFAULT_KEYSPACE if keyspace == DEFAULT_ID else self.implicit_name(keyspace)

    def implicit_name(self, keyspace: int) -> str | None:
        """Return the name of an implicit keyspace: one that was written to without being created.

        Returns the id in hexadecimal if no name was stored, as with data from old versions. Returns None if the
        keyspace was created explicitly, is the default keyspace, or has a name that now resolves to another
        keyspace.
        """
        name = self._implicit_names.get(keyspace) or self._name_by_id_text.get(id_text(keyspace))
        if keyspace in self._by_id or keyspace == DEFAULT_ID:
            return None
        if name is None:
            return id_text(keyspace)
        resolved = self.resolve_local(name)
        return name if isinstance(resolved, KeyspaceDefinition) and resolved.id == keyspace else None

    def normalize_name(self, name: str) -> str:
        """Return a keyspace name without surrounding whitespace and in Unicode form NFC.

        All nodes compare names in NFC, but macOS can produce another form. A name is returned unchanged if a
        definition or keys already exist under that exact spelling.
        """
        normalized = normal_form(name)
        if normalized == name:
            return name
        as_typed = implicit_definition(name)
        is_in_use = isinstance(as_typed, KeyspaceDefinition) and self._holds_keys(as_typed.id)
        return name if name in self._by_name or is_in_use else normalized

    def canonical_name(self, text: str) -> str:
        """Return the name of the keyspace that a request for `text`, a name or an id, would access."""
        name = self.normalize_name(text)
        return name if name in self._by_name else self._name_by_id_text.get(name, name)

    def resolve(self, name: str) -> KeyspaceDefinition | RequestError:
        """Return the definition of the keyspace called `name`, or an error if the name cannot be used."""
        if self.completeness.outdated_error is not None:
            return self._resolve(self.normalize_name(name))
        if (cached := self._resolve_cache.get(name)) is not None:
            return cached
        resolved = self._resolve(self.normalize_name(name))
        if isinstance(resolved, KeyspaceDefinition) and name == normal_form(name):
            if len(self._resolve_cache) >= KEYSPACE_IDS_CACHED_MAX:
                self._resolve_cache.clear()
            self._resolve_cache[name] = resolved
        return resolved

    def is_used(self, name: str) -> bool:
        """Return whether a keyspace was created, or was written to without being created."""
        if name in self._by_name:
            return True
        implicit = implicit_definition(name)
        return isinstance(implicit, KeyspaceDefinition) and (
            implicit.id in self._implicit_names or self._holds_keys(implicit.id)
        )

    def _resolve(self, name: str) -> KeyspaceDefinition | RequestError:
        if name in self._reserved:
            return self._lookup(name)
        if name in self._name_by_id_text and name not in self._by_name:
            return _id_as_name_error(name, self._name_by_id_text[name])
        is_defined = name in self._by_name or name == DEFAULT_KEYSPACE
        return (
            self._lookup(name)
            if is_defined
            else self.completeness.outdated_error or implicit_definition(name)
        )

    def resolve_local(self, name: str) -> KeyspaceDefinition | RequestError:
        """Resolve a keyspace name from local definitions, even if this node has not synced yet.

        That is sufficient for reading the local replica, which may be stale too. Unlike `resolve`, this also
        accepts the hexadecimal id of a keyspace, including a dropped one.
        """
        resolved = self._resolve_cache.get(name) or self.resolve(name)
        return (
            resolved if isinstance(resolved, KeyspaceDefinition) else self._lookup(self.normalize_name(name))
        )

    def _lookup(self, name: str) -> KeyspaceDefinition | RequestError:
        if name in self._by_name:
            return self._effective.get(name) or self._conflict_error(name)
        if name in self._reserved:
            return self._reserved[name]
        if name in self._name_by_id_text:  # the name is an id; the policy is irrelevant for a local read
            return KeyspaceDefinition(int(name, 16), self._name_by_id_text[name], LWW)
        return implicit_definition(name)

    def name_errors(self) -> list[RequestError]:
        """Return the error for each defined keyspace name that this node cannot use, sorted by name."""
        return [
            result
            for result in (
                self.resolve_local(name) for name in sorted(self._by_name) if not self.find_sharded(name)
            )
            if isinstance(result, RequestError)
        ]

    def superseded_builtins(self) -> list[KeyspaceDefinition]:
        """Return the definitions of built-in keyspaces that lost to an earlier one with the same name."""
        return [
            stored.definition
            for name in BUILTIN_NAMES
            for stored in self._by_name.get(name, {}).values()
            if name in self._effective and self._effective[name] != stored.definition
        ]

    def other_ids_for(self, name: str) -> list[int]:
        """Return the ids of all keyspaces ever created as `name`, except the one it now resolves to."""
        resolved = self.resolve_local(name)
        ids = [
            int(keyspace, 16)
            for keyspace, stored_name in self._name_by_id_text.items()
            if stored_name == name
        ]
        return [
            keyspace
            for keyspace in ids
            if not isinstance(resolved, KeyspaceDefinition) or keyspace != resolved.id
        ]

    def by_id(self, keyspace: int) -> KeyspaceDefinition | None:
        return self._by_id.get(keyspace)

    def first_voters(self, keyspace: int) -> tuple[VoterId, ...]:
        """Return the voters of a keyspace's first epoch, or () if the keyspace is unknown.

        They remain available for a while after the keyspace is dropped, so that its transactions can be completed.
        """
        definition = self._by_id.get(keyspace) or self._dropped.get(keyspace)
        return definition.voters if definition is not None else ()

    def has_voters(self, keyspace: int) -> bool:
        """Return whether a keyspace has a locally known definition with voters."""
        definition = self._by_id.get(keyspace)
        return definition is not None and len(definition.voters) > 0

    def is_stored_on_witnesses(self, keyspace: int) -> bool:
        """Return whether witnesses (voters without a full replica) store the entries of a keyspace.

        Returns False only if the keyspace is known to have no voters. The system keyspace is always stored, because
        it holds the voter sets.
        """
        definition = self._by_id.get(keyspace)
        if definition is not None:
            return definition.rules.has_voters
        return not (
            keyspace
            in (COUNTERS_KEYSPACE, SIBLINGS_KEYSPACE, CONFLICT_LOG_KEYSPACE, MEMBERS_KEYSPACE, DEFAULT_ID)
            or keyspace in self._implicit_names
        )

    def has_primary(self, keyspace: int) -> bool:
        """Return whether a keyspace is locally known to have the single-writer `primary` policy."""
        definition = self._by_id.get(keyspace)
        return definition is not None and definition.rules.has_primary

    def by_name(self, name: str) -> list[KeyspaceDefinition]:
        """Return all definitions called `name`. There can be several if nodes created it concurrently."""
        matches = (stored.definition for stored in self._by_name.get(name, {}).values())
        return sorted(matches, key=lambda definition: definition.id)

    def all(self) -> list[KeyspaceDefinition]:
        """Return all keyspace definitions, sorted by name."""
        return [definition for name in sorted(self._by_name) for definition in self.by_name(name)]

    def _drop(self, definition: KeyspaceDefinition) -> None:
        self._by_id.pop(definition.id, None)  # may be absent after a crafted id collision
        self.sharded.pop(definition.id, None)
        self._update_placed(definition.id)
        self._dropped[definition.id] = definition
        if len(self._dropped) > KEYSPACES_MAX:
            del self._dropped[next(iter(self._dropped))]

    def _conflict_error(self, name: str) -> RequestError:
        """Return the error for a name with several definitions, including a command that resolves it.

        The suggested command keeps the earliest definition that has keys, or the earliest of all if none has.
        """
        earliest = sorted(self._by_name[name].values(), key=lambda stored: stored.rank)[:CONFLICT_IDS_SHOWN]
        suggested = next(
            (candidate for candidate in earliest if self._holds_keys(candidate.definition.id)), earliest[0]
        )
        ids = ", ".join(sorted(id_text(stored.definition.id) for stored in earliest))
        return RequestError(
            "conflict",
            f"the keyspace {name!r} was created {len(self._by_name[name])} times with different definitions: {ids}",
            "peernode keyspace ls compares the definitions; the data of those you do not keep stays "
            "readable with --keyspace ID; to keep the one with keys, or else the earliest: "
            f"{keep_command(name, suggested.definition.id)}",
        )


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
        it.definition.name in BUILTIN_NAMES and it.definition.policy == COORDINATED for it in definitions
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


def _id_as_name_error(text: str, name: str) -> RequestError:
    return RequestError(
        "invalid",
        f"{text} is the id of the keyspace {name!r}; an id can only be used to read this node's replica",
        f"use the keyspace's name: --keyspace {quote(name)}",
    )


DEFAULT_ID = define(DEFAULT_KEYSPACE).id
