"""The index of a store's keyspaces, which resolves the keyspace name of every request.

The replica passes each durable entry of the system keyspace to `Keyspaces.apply_entry`, so the index holds nothing
that is not on disk. definitions.py describes the entries, and what a name with no definition or with several means.
"""

from collections.abc import Callable
from shlex import quote

import msgspec

from ..access.directory import UserDirectory
from ..access.rows import is_access_key
from ..core.completeness import StoreCompleteness
from ..errors import RequestError
from ..limits import KEYSPACE_IDS_CACHED_MAX, KEYSPACES_MAX
from .definitions import (
    BUILTIN_NAMES,
    CONFLICT_LOG_KEYSPACE,
    COUNTERS_KEYSPACE,
    DEFAULT_ID,
    DEFAULT_KEYSPACE,
    ID_BYTES,
    IMPLICIT_NAME_BIT,
    INTERNAL_KEY_PREFIX,
    MEMBERS_KEYSPACE,
    SIBLINGS_KEYSPACE,
    KeyspaceDefinition,
    StoredDefinition,
    are_builtin,
    check_name,
    decode,
    define,
    define_sharded,
    id_text,
    implicit_definition,
    implicit_name_key,
    keep_command,
    normal_form,
    purge_command,
    require_supported,
)
from .epochs import Epochs
from .policies import LWW
from .retention import RETENTION_PREFIX, RetentionRules
from .shard_directory import NAME_PREFIX, PLACEMENT_PREFIX, PURGED_PREFIX, ShardDirectory
from .voter_identity import VoterId

LEAF_ROW_PREFIX = b"\0leaf-"
"""The prefix of the system keyspace's rows about leaves. One is written for each upload, and the index needs none."""
CONFLICT_IDS_SHOWN = 4
"""The maximum number of ids listed in the error about conflicting definitions of a keyspace.

More would not help, and any member can create more definitions.
"""


class Keyspaces:
    """An index of the locally stored keyspace definitions, which resolves names to keyspaces.

    `epochs` tracks their voter changes. `holds_keys(id)` returns whether a keyspace contains any keys.
    `version` increases whenever a definition or the voters of a keyspace may have changed.
    """

    def __init__(self, holds_keys: Callable[[int], bool] = lambda keyspace: False) -> None:
        self._holds_keys = holds_keys
        self.version = 0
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
        self.epochs = Epochs()
        self.users = UserDirectory()
        self.retention = RetentionRules()
        self.completeness = StoreCompleteness()
        """The completeness of the store that holds the definitions.

        While it is outdated, an unknown name is not treated as an implicit `lww` keyspace: the real keyspace might
        have voters, which would never see the write.
        """

    def __len__(self) -> int:
        return len(self._by_id)

    def apply_corrupt_entry(self, key: bytes) -> bool:
        """Record that a row of the system keyspace is corrupt, and return whether the node can run without it.

        It can run without a row that defines a user: logins are then suspended, but the node keeps its data. The
        record of a leaf's uploads or connection is written again when the leaf connects, and a rule of
        `kv retain` keeps nothing until it is repaired.
        """
        if type(key) is not bytes:  # damage can change a column's type
            return False
        if is_access_key(key):
            self.users.apply_entry(key, None)
        self.retention.apply_entry(key, b"")
        return is_access_key(key) or key.startswith((LEAF_ROW_PREFIX, RETENTION_PREFIX))

    def apply_entry(self, key: bytes, value: bytes | None, timestamp: int = 0) -> None:
        """Update the index with the current value of a system keyspace key. None means a deleted key."""
        if key.startswith(LEAF_ROW_PREFIX):
            return  # a new `version` makes other components go through all keyspaces and all credentials
        self.version += 1
        if key.startswith(INTERNAL_KEY_PREFIX):
            self.epochs.apply_entry(key, value)
            self.users.apply_entry(key, value)
            self.retention.apply_entry(key, value)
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
        old = definitions.pop(key, None)
        new = decode(key, value)
        if new is not None and not (new.placement and new.id in self.shard_directory.purged):
            definitions[key] = StoredDefinition(new, timestamp)
            self._by_id[new.id] = new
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
            earliest = min(definitions.values(), key=lambda stored: stored.rank)
            self._effective[name] = require_supported(earliest.definition)

    @classmethod
    def of_shard(cls, definition: KeyspaceDefinition) -> Keyspaces:
        """Return the keyspaces of a shard replica's own store, in which the sharded keyspace is an ordinary one."""
        keyspaces = cls()
        local = msgspec.structs.replace(definition, placement=None)
        keyspaces._by_name[local.name] = {local.key: StoredDefinition(local, 0)}
        keyspaces._by_id[local.id] = keyspaces._effective[local.name] = local
        return keyspaces

    def find_sharded(self, name: str) -> KeyspaceDefinition | None:
        """Return the sharded keyspace with this name, unless there is none or the name has several definitions.

        `resolve` rejects such a name, so that a feature which is unaware of shards cannot use the root store for it.
        """
        stored = list(self._by_name.get(self.normalize_name(name), {}).values()) if self.sharded else []
        return self.sharded.get(stored[0].definition.id) if len(stored) == 1 else None

    def _update_placed(self, keyspace: int) -> None:
        if keyspace in self.sharded:
            return
        self.placed.pop(keyspace, None)
        directory = self.shard_directory
        name = directory.names.get(keyspace)
        placement = directory.placements.get(keyspace)
        if name and placement and keyspace not in directory.purged:
            definition = define_sharded(name, placement)
            if definition.id == keyspace:
                self.placed[keyspace] = definition

    def _reserve_sharded_name(self, keyspace: int) -> None:
        """Reject a sharded keyspace's id, and its name after a drop, when writes to it would reach all members."""
        if (name := self.shard_directory.names.get(keyspace)) is None:
            return
        self._resolve_cache.clear()
        # Keys that an uninformed member wrote under the name must stay readable, by the implicit keyspace's id.
        self._name_by_id_text[id_text(define(name).id)] = name
        create = f"peernode keyspace create {quote(name)} --shards N"
        kept = next((definition for definition in self.placed.values() if definition.name == name), None)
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
        results = (self.resolve_local(name) for name in sorted(self._by_name) if not self.find_sharded(name))
        return [result for result in results if isinstance(result, RequestError)]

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

    @property
    def has_any_voters(self) -> bool:
        return any(definition.voters for definition in self._by_id.values())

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

    def sibling_tag_of(self, keyspace: int) -> int | None:
        """Return the `Policy.sibling_tag` of a keyspace, or None if it is not known to keep siblings."""
        definition = self._by_id.get(keyspace)
        return definition.rules.sibling_tag if definition is not None else None

    def holds_siblings(self, keyspace: int) -> bool:
        """Return whether a keyspace holds version rows or their placeholders (see kv/conflicts/siblings.py)."""
        return keyspace == SIBLINGS_KEYSPACE or self.sibling_tag_of(keyspace) is not None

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


def _id_as_name_error(text: str, name: str) -> RequestError:
    return RequestError(
        "invalid",
        f"{text} is the id of the keyspace {name!r}; an id can only be used to read this node's replica",
        f"use the keyspace's name: --keyspace {quote(name)}",
    )
