"""The part of a session token that concerns shards.

A token is a list of (writer, lineage, head). The writer is a node id for the root store. For a shard it is the
keyspace id, the shard index and the first bytes of the node id. Clients join tokens by taking the highest head of
each writer and lineage, which is correct for both kinds, so they need not know of shards.

That takes some hundred bytes for each shard, so a cookie gets a *summary* instead. In place of the heads of shards,
it names their *sources*: the members whose replicas issued them. A replica's version vector only grows, so what the
sources hold later covers those heads.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, pairwise
from typing import Annotated

import msgspec

from ..keyspaces.placement import ShardId
from ..kv.reads import ISSUER_RUN_OFFSET
from ..limits import SHARD_REPLICAS_MAX, TOKEN_HEADS_MAX
from ..replica.vector_checkpoints import CHECKPOINT_LINEAGE
from ..types import NodeId
from ..wire.fields import Counter, Head

SCOPE_BYTES = 10
NODE_PREFIX_BYTES = 8
NODE_ID_BYTES = 32
SCOPED_WRITER_BYTES = (SCOPE_BYTES + NODE_PREFIX_BYTES, SCOPE_BYTES + NODE_ID_BYTES)
SOURCE_SCOPE = b"\xffsource of"
"""Takes the place of the shard in the item that names a source. No keyspace id begins like this."""

ScopedHead = tuple[bytes, int, int]
"""A head whose writer includes the shard."""
TokenHeads = Annotated[list[tuple[bytes, Counter, Counter]], msgspec.Meta(max_length=TOKEN_HEADS_MAX)]


def scope_heads(
    shard: ShardId, heads: Iterable[Head], is_member: Callable[[bytes], bool]
) -> list[ScopedHead]:
    """Convert the version vector of a replica to the form that it has in a token.

    Only the ids of members are shortened. A replica that is behind could not expand others, such as a checkpoint's.
    """
    scope = _scope_of(shard)
    return [
        (scope + (node[:NODE_PREFIX_BYTES] if is_member(node) else node), lineage, head)
        for node, lineage, head in heads
    ]


def heads_of_shard(shard: ShardId, token: Iterable[ScopedHead]) -> list[ScopedHead]:
    """Return the heads of a token that a replica of `shard` must wait for."""
    scope = _scope_of(shard)
    return [head for head in token if head[0].startswith(scope)]


def heads_by_shard(token: Iterable[ScopedHead]) -> dict[ShardId, list[ScopedHead]]:
    """Group the heads of a token by shard."""
    parts: dict[bytes, list[ScopedHead]] = {}
    for head in token:
        parts.setdefault(head[0][:SCOPE_BYTES], []).append(head)
    return {_shard_of(scope): part for scope, part in parts.items()}


def source_item(node: bytes) -> ScopedHead:
    """Return the item that names a member as a source of a summary."""
    return SOURCE_SCOPE + node[:NODE_PREFIX_BYTES], 0, 0


def without_sources(token: Iterable[ScopedHead]) -> list[ScopedHead]:
    return [head for head in token if not head[0].startswith(SOURCE_SCOPE)]


def issuers_of(heads: Iterable[Head]) -> set[NodeId]:
    """Return the members whose replicas have issued these version vectors."""
    return {NodeId(node) for node, lineage, _ in heads if lineage >= ISSUER_RUN_OFFSET}


def unscope_heads(heads: Iterable[ScopedHead], known_nodes: Iterable[bytes]) -> list[Head]:
    """Convert one shard's heads back to a version vector. No replica reaches the head of an unknown node."""
    nodes = {node[:NODE_PREFIX_BYTES]: node for node in known_nodes}
    return [
        (nodes.get(writer[SCOPE_BYTES:]) or writer[SCOPE_BYTES:].ljust(NODE_ID_BYTES, b"\0"), lineage, head)
        for writer, lineage, head in heads
    ]


def advance_heads(sent: Iterable[ScopedHead], served: list[ScopedHead]) -> list[ScopedHead]:
    """Return the heads for a response: those of the shards that served it, and the request's for all other shards.

    The others must be repeated, because a client replaces the token that it sent with the one that it receives.
    """
    scopes = {writer[:SCOPE_BYTES] for writer, _, _ in served}
    return [*(head for head in sent if head[0][:SCOPE_BYTES] not in scopes), *served]


def join_heads(*vectors: Iterable[Head]) -> list[Head]:
    """Return the least version vector that covers all of `vectors`."""
    highest = {(writer, lineage): head for writer, lineage, head in sorted(chain(*vectors))}
    return [(*origin, head) for origin, head in highest.items()]


def shards_to_prune(token: Sequence[ScopedHead]) -> dict[ShardId, list[ScopedHead]]:
    """Return a session token's version vector items by shard, for the shards whose items may be redundant.

    A shard qualifies if it has several checkpoints (items that each stand for a stored version vector), or items for
    several starts of one node that issued the token. A token cannot keep growing without one of the two.
    """
    marks = sorted(
        writer[:SCOPE_BYTES] if lineage == CHECKPOINT_LINEAGE else writer
        for writer, lineage, _ in token
        if lineage >= CHECKPOINT_LINEAGE
    )
    parts: dict[bytes, list[ScopedHead]] = {
        mark[:SCOPE_BYTES]: [] for mark, following in pairwise(marks) if mark == following
    }
    for head in token if parts else ():
        if (scope := head[0][:SCOPE_BYTES]) in parts:
            parts[scope].append(head)
    return {_shard_of(scope): part for scope, part in parts.items()}


def prune_heads(heads: list[ScopedHead], checkpointed: Mapping[tuple[bytes, int], int]) -> list[ScopedHead]:
    """Return one shard's part of a session token without its redundant items.

    Those are the version vector items that `checkpointed` covers, and outdated *issuer* items, which name the
    replicas that have issued the token. A replica looks only at the latest run of each issuer. Beyond as many issuers
    as a shard can have replicas, the earliest are dropped, which can only make a request wait for more (see
    kv/reads.py).
    """
    issuers = sorted((lineage, writer) for writer, lineage, _ in heads if lineage >= ISSUER_RUN_OFFSET)
    latest = sorted({writer: (lineage, writer) for lineage, writer in issuers}.values())
    return [
        *((writer, lineage, 0) for lineage, writer in latest[-SHARD_REPLICAS_MAX:]),
        *(head for head in heads if head[1] < ISSUER_RUN_OFFSET and head[2] > checkpointed.get(head[:2], -1)),
    ]


def _shard_of(scope: bytes) -> ShardId:
    return int.from_bytes(scope[:8], "big"), int.from_bytes(scope[8:], "big")


def _scope_of(shard: ShardId) -> bytes:
    return shard[0].to_bytes(8, "big") + shard[1].to_bytes(2, "big")
