"""The number of keys in each keyspace of the cluster, from this node's totals and the reports of the others."""

from collections.abc import Iterator, Mapping
from typing import TypedDict

from peernode.protocol.core.completeness import Completeness
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, KeyspaceDefinition, id_text
from peernode.protocol.types import node_text

from ....admin.key_counts import ShardCounts
from ....api.access.control import Login
from ....api.api import Api
from .grants import may_read, readable_prefixes


class KeyCount(TypedDict):
    """The keys of a keyspace that the caller may read. `keys` is a lower bound unless `complete` is set."""

    keyspace: str
    keys: int
    complete: bool


def key_counts(api: Api, login: Login | None, reports: Mapping[str, ShardCounts]) -> list[KeyCount]:
    """Count the keyspaces that the caller's grants touch. `reports` has the counts of members by their id.

    Only a scan could count the keys below a prefix, so a keyspace that is readable in part contributes nothing.
    """
    return [
        {"keyspace": name, "keys": sum(filter(None, parts)), "complete": None not in parts}
        if may_read(login, name)
        else {"keyspace": name, "keys": 0, "complete": False}
        for name, parts in _parts(api, reports)
        if readable_prefixes(login, name)
    ]


def _parts(api: Api, reports: Mapping[str, ShardCounts]) -> Iterator[tuple[str, list[int | None]]]:
    """Yield the name of each keyspace, and the number of keys in each store that holds a part of it, if known."""
    queries, definitions = api.store.queries, api.node.keyspaces()
    counts = queries.keys_by_keyspace()
    is_current = queries.completeness is Completeness.CURRENT and not api.node.config.is_witness
    for name in sorted(
        {
            DEFAULT_KEYSPACE,
            *(counts or ()),
            *(definition.name for definition in definitions if not definition.placement),
        }
    ):
        yield name, [counts[name] if counts is not None and is_current else None]
    for definition in definitions:
        if definition.placement:
            yield definition.name, [*_shard_parts(api, definition, reports)]


def _shard_parts(
    api: Api, definition: KeyspaceDefinition, reports: Mapping[str, ShardCounts]
) -> Iterator[int | None]:
    """Yield each shard's count from its primary, or else from the next replica that has reported one."""
    keyspace = id_text(definition.id)
    for location in api.node.claims.locations(definition.id):
        reported = (reports.get(node_text(node), {}).get(keyspace, {}) for node in location.ready)
        yield next((counts[location.shard] for counts in reported if location.shard in counts), None)
