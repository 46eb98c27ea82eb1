"""Phrases that the explanations of several claims share."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter

from ...core.completeness import Completeness
from ...keyspaces.definitions import KeyspaceDefinition
from ...keyspaces.placement import ShardId

ITEMS_SHOWN = 8

STATE_TEXTS = {
    Completeness.CURRENT: "is current",
    Completeness.BEHIND: "is behind",
    Completeness.DAMAGED: "has damaged or lost data",
    Completeness.COPIED: "started from a copy, and has not compared with the other members",
    Completeness.FILLING: "has not yet received a complete copy",
}
"""Each state as a predicate, to follow the name of a member."""


def short_list(items: Iterable[object]) -> str:
    """Join the first few items, and count the rest."""
    texts = list(map(str, items))
    rest = f" and {len(texts) - ITEMS_SHOWN} more" if len(texts) > ITEMS_SHOWN else ""
    return ", ".join(texts[:ITEMS_SHOWN]) + rest


def group_by_keyspace(
    definitions: Mapping[int, KeyspaceDefinition], shards: Iterable[ShardId]
) -> Iterator[tuple[str, list[int]]]:
    """Yield the name of each keyspace among `shards` with the indexes of its shards. Unknown ones are left out."""
    for keyspace, group in groupby(sorted(shards), itemgetter(0)):
        if keyspace in definitions:
            yield definitions[keyspace].name, [index for _, index in group]


def shards_text(keyspace: str, shards: Sequence[int]) -> str:
    return f"shard{'s' * (len(shards) != 1)} {short_list(shards)} of the keyspace {keyspace}"
