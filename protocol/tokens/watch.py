"""The resume token of a watch on a sharded keyspace: its position in every shard.

Each notification carries a token, so it has to be small and quick to encode. The writers that one process opens in
different shards differ only in the random bits of their lineage. The token therefore lists each process once, and a
head takes about 8 bytes instead of 47. Only the positions that have changed are encoded again.

Clients also merge watch tokens into their session token, and expect two version vectors at fixed places for that.
The first one therefore has a single head, whose writer is the packed positions. The second is that of the root store,
which covers the keyspace's definition.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from typing import Annotated

import msgspec

from ..errors import DECODE_ERRORS
from ..limits import ORIGINS_MAX, SHARDS_MAX, TOKEN_HEADS_MAX, WATCH_TOKEN_CHARS_MAX
from ..recovery.write_gate import LINEAGE_RANDOM_BITS
from ..wire.fields import COUNTER_MAX, Counter, Head, Id32, KeyBytes
from .polls import ShardPosition
from .session import TokenHeads, scope_heads

RESYNC_TOKEN = urlsafe_b64encode(msgspec.msgpack.encode((0, b"resync", [], []))).decode()
"""Replaces a token that would be too long. A watch that resumes from it starts with a resync."""
PACKED_PREFIX = b"\xffwatch positions"
"""Begins the writer that holds packed positions. No keyspace id, and so no head of a shard, begins like this."""
LINEAGES_PER_RUN = 1 << LINEAGE_RANDOM_BITS

Run = Annotated[int, msgspec.Meta(ge=0, le=COUNTER_MAX >> LINEAGE_RANDOM_BITS)]
PackedHeads = Annotated[dict[Counter, Counter], msgspec.Meta(max_length=ORIGINS_MAX // 2)]
"""Sequence numbers by writer. A writer is a lineage whose run is replaced by an index into the token's `runs`."""
PackedPosition = tuple[PackedHeads, PackedHeads, Counter, KeyBytes | None]

_outer_decoder = msgspec.msgpack.Decoder(tuple[Counter, bytes, TokenHeads, TokenHeads])


class PackedPositions(msgspec.Struct, frozen=True, array_like=True):
    """The positions in a token. `runs` lists processes as (index into `nodes`, run)."""

    keyspace: Counter
    prefix: bytes
    nodes: list[Id32]
    runs: list[tuple[Counter, Run]]
    packed: dict[Annotated[int, msgspec.Meta(ge=0, le=SHARDS_MAX - 1)], msgspec.Raw]
    """The encoded `PackedPosition` of each shard."""


class ResumePoint(msgspec.Struct, frozen=True):
    """A decoded token: what was watched, and the position by shard index."""

    keyspace: int
    prefix: bytes
    positions: dict[int, ShardPosition]


class TokenEncoder:
    """Encodes the successive tokens of one watch."""

    def __init__(self, keyspace: int, prefix: bytes, root_heads: list[Head]) -> None:
        self._keyspace = keyspace
        self._prefix = prefix
        self._root_heads = root_heads
        self._nodes: dict[bytes, int] = {}
        self._runs: dict[tuple[int, int], int] = {}
        self._packed: dict[int, tuple[ShardPosition, msgspec.Raw]] = {}

    def encode(self, positions: Mapping[int, ShardPosition]) -> str:
        """Return the token for these positions, which has at most `WATCH_TOKEN_CHARS_MAX` characters."""
        known_runs, packed = len(self._runs), self._pack(positions)
        if 0 < known_runs < len(self._runs):  # a new writer or checkpoint may have replaced others
            self._nodes = {}
            self._runs = {}
            self._packed = {}
            packed = self._pack(positions)
        token = PackedPositions(self._keyspace, self._prefix, list(self._nodes), list(self._runs), packed)
        head = (PACKED_PREFIX + msgspec.msgpack.encode(token), 0, 0)
        text = urlsafe_b64encode(
            msgspec.msgpack.encode((self._keyspace, b"", [head], self._root_heads))
        ).decode()
        return text if len(text) <= WATCH_TOKEN_CHARS_MAX else RESYNC_TOKEN

    def _pack(self, positions: Mapping[int, ShardPosition]) -> dict[int, msgspec.Raw]:
        for shard, position in positions.items():
            if shard not in self._packed or self._packed[shard][0] is not position:
                fields = (
                    self._pack_heads(position.heads),
                    self._pack_heads(position.extra_seqs),
                    position.swept_ms,
                    position.listed_key,
                )
                self._packed[shard] = (position, msgspec.Raw(msgspec.msgpack.encode(fields)))
        return {shard: self._packed[shard][1] for shard in positions}

    def _pack_heads(self, heads: list[Head]) -> PackedHeads:
        packed = {}
        for node, lineage, seq in heads:
            run, random_bits = divmod(lineage, LINEAGES_PER_RUN)
            index = self._runs.setdefault(
                (self._nodes.setdefault(node, len(self._nodes)), run), len(self._runs)
            )
            packed[index * LINEAGES_PER_RUN + random_bits] = seq
        return packed


def decode_token(text: str) -> ResumePoint | None:
    """Decode the token of a watch on a sharded keyspace. Return None if the text is not such a token."""
    try:
        _, _, ((writer, _, _),), _ = _outer_decoder.decode(urlsafe_b64decode(text))
        return _unpack_all(writer)
    except (*DECODE_ERRORS, ValueError):
        return None


def is_sharded_token(text: str) -> bool:
    """Return whether a valid watch token belongs to a sharded keyspace, without decoding all of it."""
    return PACKED_PREFIX in urlsafe_b64decode(text[:64])


def heads_of_token(token: bytes) -> TokenHeads:
    """Return the heads of a base64-decoded token, still packed. Raise `msgspec.MsgspecError` if it is malformed."""
    _, _, packed, root_heads = _outer_decoder.decode(token)
    return [*packed, *root_heads]


def expand_heads(heads: TokenHeads) -> TokenHeads:
    """Replace the packed positions in a session token with heads of shards. Raise `ValueError` if malformed."""
    expanded = []
    for head in heads:
        if head[1] or not head[0].startswith(PACKED_PREFIX):
            expanded.append(head)
            continue
        point = _unpack_all(head[0])
        for shard, position in point.positions.items():
            expanded += scope_heads((point.keyspace, shard), position.required_heads, lambda _: False)
    if len(expanded) > TOKEN_HEADS_MAX:
        raise ValueError("the token has too many heads")
    return expanded


def _unpack_all(writer: bytes) -> ResumePoint:
    try:
        token = msgspec.msgpack.decode(
            writer[len(PACKED_PREFIX) : WATCH_TOKEN_CHARS_MAX], type=PackedPositions
        )
        positions = {shard: _unpack(token, packed) for shard, packed in token.packed.items()}
    except (*DECODE_ERRORS, IndexError) as error:
        raise ValueError("the positions of the watch token are malformed") from error
    return ResumePoint(token.keyspace, token.prefix, positions)


def _unpack(token: PackedPositions, packed: msgspec.Raw) -> ShardPosition:
    def head_of(writer: int, seq: int) -> Head:
        index, random_bits = divmod(writer, LINEAGES_PER_RUN)
        node, run = token.runs[index]
        return token.nodes[node], run * LINEAGES_PER_RUN + random_bits, seq

    heads, extra_seqs, swept_ms, listed_key = msgspec.msgpack.decode(packed, type=PackedPosition)
    return ShardPosition(
        [head_of(*head) for head in heads.items()],
        [head_of(*extra) for extra in extra_seqs.items()],
        swept_ms,
        listed_key,
    )
