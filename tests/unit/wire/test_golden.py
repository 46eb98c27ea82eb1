"""Golden files: the bytes of every message in every protocol version, as written by the first build that had it.

Never change a file: a build that writes or expects different bytes no longer supports that version. For a new
message or version, add a sample and then write only the missing files with

    bin/test tests/unit/wire/test_golden.py --write-golden
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from msgspec.structs import replace

from peernode.protocol.errors import CloseReason
from peernode.protocol.features.claims.messages import AskStores, StoreReports
from peernode.protocol.features.sharding.forwarding.messages import (
    Disposition,
    ForwardedRequest,
    ForwardedResponse,
)
from peernode.protocol.identity import tickets
from peernode.protocol.identity.tickets import (
    JoinChallenge,
    JoinDenied,
    JoinGranted,
    Ticket,
    answer_challenge,
    decode_challenge,
    decode_request,
    decode_response,
)
from peernode.protocol.keyspaces import definitions
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.keyspaces.shard_directory import Assignment, Founders, Holdings
from peernode.protocol.membership.record import Heartbeat, MemberRecord
from peernode.protocol.membership.relays.messages import Neighbors
from peernode.protocol.replica.messages import Batch, Chunk, Horizon, ManifestPart, ManifestTrailer, Pull
from peernode.protocol.replica.write_provenance import pack_source
from peernode.protocol.tokens.polls import KeyChange, PollResult, ShardPosition, WatchPoll
from peernode.protocol.tokens.watch import ResumePoint, TokenEncoder, decode_token
from peernode.protocol.types import Payload
from peernode.protocol.wire.envelope import EnvelopeSigner, check_signature, read_header
from peernode.protocol.wire.frames import FrameDecoder, FrameKind, frame
from peernode.protocol.wire.hello import Close, Hello, SignedBody, close_frame, read_close

from ..fixtures.messages import ALICE, BOB, BOB_CHAINS, CLUSTER_KEY, HEAD, REGISTRY, SAMPLES, hello, key
from .identities import alice

DIRECTORY = Path(__file__).parent / "golden"


class Golden(NamedTuple):
    """A sample value, its encoding by this build, and the function that decodes it."""

    value: object
    written: bytes
    read: Callable[[bytes], object]


def content(kind: FrameKind, framed: bytes) -> bytes:
    """Return the payload of `framed`, which must be exactly one frame of the given kind."""
    ((actual_kind, payload),) = FrameDecoder().feed(framed)
    assert actual_kind is kind
    return payload


def read_message(framed: bytes) -> Payload:
    unverified = read_header(content(FrameKind.ENVELOPE, framed))
    check_signature(unverified, BOB)
    header = unverified.header
    return REGISTRY.decode(REGISTRY.find(header.type, header.v), header.payload)


def read_hello(framed: bytes) -> Hello:
    signed = msgspec.msgpack.decode(content(FrameKind.HELLO, framed), type=SignedBody)
    return msgspec.msgpack.decode(signed.body, type=Hello)


def join(message: object, decode: Callable[[bytes], object]) -> Golden:
    return Golden(
        message, frame(FrameKind.JOIN, tickets.encode(message)), lambda b: decode(content(FrameKind.JOIN, b))
    )


TICKET = Ticket(b"8 bytes.", b"sixteen  bytes..", CLUSTER_KEY.node_id, ("10.0.0.1:7000", "[::1]:7000"))
CHALLENGE = JoinChallenge(1, 1, ALICE.credential, bytes(16))
REQUEST = answer_challenge(TICKET, key(2), CHALLENGE, ALICE.credential[0], bytes(range(16)))
CLOSE = Close("quota", "more than 10000 messages a second")
LATER_FIELDS: dict[type[Payload], dict[str, object]] = {
    Heartbeat: {"vector": b"head", "rows": b"rows"},
    Pull: {"bucket_hashes": b"hash" * 1024},
    Batch: {"refreshes": ((7, 3 << 16),)},
    Chunk: {"refreshes": (((7, 3 << 16),),)},
    AskStores: {"checks_links": True},
    StoreReports: {"relayed": [HEAD[0]], "relays": True},
}
"""Fields that were added after their message was released. Older nodes ignore them."""
GOLDEN: dict[str, Golden] = {
    "v1/hello.bin": Golden(hello(), alice().hello(), read_hello),
    "v1/close.bin": Golden(
        CLOSE,
        close_frame(ALICE, CloseReason.QUOTA, CLOSE.text),
        lambda b: read_close(content(FrameKind.CLOSE, b)),
    ),
    "v1/join-challenge.bin": join(CHALLENGE, decode_challenge),
    "v1/join-request.bin": join(REQUEST, decode_request),
    "v6/join-request.bin": join(replace(REQUEST, protocol_max=6), decode_request),
    "v1/join-granted.bin": join(
        JoinGranted(BOB_CHAINS.chain, BOB_CHAINS.issuing, ("10.0.0.1:7000",)), decode_response
    ),
    "v1/join-refused.bin": join(JoinDenied("not_allowed", "the ticket is used up"), decode_response),
    "v1/ticket.txt": Golden(TICKET, TICKET.text().encode(), lambda b: tickets.parse(b.decode())),
}


def message(sample: Payload) -> Golden:
    return Golden(sample, EnvelopeSigner(ALICE, REGISTRY, run=1_000).sign(sample, 5, 6), read_message)


for number, route in REGISTRY.routes.items():
    name = f"v{route.since}/{number:03}-{route.payload.__name__.lower()}"
    sample = SAMPLES[route.payload]
    GOLDEN[f"{name}.bin"] = message(sample)
    if route.payload in LATER_FIELDS:
        GOLDEN[f"{name}-more.bin"] = message(replace(sample, **LATER_FIELDS[route.payload]))

_END = ManifestTrailer([HEAD], [Horizon(1, 3 << 16, 4)], [HEAD])
GOLDEN["v5/022-chunk-roll.bin"] = message(
    replace(
        SAMPLES[Chunk],
        synced_until=2 << 16,
        has_manifest=True,
        manifest_parts=(ManifestPart(*HEAD[:2], [1, 1, 300]),),
        manifest_trailer=_END,
    )
)
_RENEWALS, _SOURCES = ((1, 2 << 16),), (pack_source(HEAD[:2], 300),)
GOLDEN["v6/020-batch-sources.bin"] = message(replace(SAMPLES[Batch], refreshes=_RENEWALS, sources=_SOURCES))
GOLDEN["v6/022-chunk-sources.bin"] = message(
    replace(SAMPLES[Chunk], refreshes=(_RENEWALS,), sources=(_SOURCES,))
)

_SHARDED = definitions.define_sharded("big", Placement(2, 1, (("zone", ("a", "b")),)))
_ASSIGNMENT = Assignment.of([[ALICE.node_id], [BOB.node_id]])
_POSITION = ShardPosition([HEAD], [], 300, b"k1")
GOLDEN["v6/sharded-definition.bin"] = Golden(
    _SHARDED, definitions.encode(_SHARDED), lambda b: definitions.decode(_SHARDED.key, b)
)
GOLDEN["v6/sharded-watch-token.txt"] = Golden(
    ResumePoint(5, b"k", {1: _POSITION}),
    TokenEncoder(5, b"k", [HEAD]).encode({1: _POSITION}).encode(),
    lambda b: decode_token(b.decode()),
)
for version, unreached in ((6, ()), (7, (HEAD[0],))):
    _HOLDINGS = Holdings(b"a" * 16, 1_000, False, b"\3\0", unreached)
    GOLDEN[f"v{version}/holdings.bin"] = Golden(
        _HOLDINGS, _HOLDINGS.encode(), msgspec.msgpack.Decoder(Holdings).decode
    )
_HOLDINGS = replace(_HOLDINGS, unreached=(), lacks_room=True)
GOLDEN["v7/holdings-no-room.bin"] = Golden(
    _HOLDINGS, _HOLDINGS.encode(), msgspec.msgpack.Decoder(Holdings).decode
)
GOLDEN["v7/010-memberrecord-behind-nat.bin"] = message(replace(SAMPLES[MemberRecord], is_behind_nat=True))
GOLDEN["v7/093-neighbors-unserved.bin"] = message(replace(SAMPLES[Neighbors], unserved=[HEAD[0]]))
GOLDEN["v7/011-heartbeat-quiet.bin"] = message(
    replace(SAMPLES[Heartbeat], pace=1, neighbors=[b"n" * 8], suspected=[b"s" * 8], confirmed=[b"c" * 8])
)
GOLDEN["v7/010-memberrecord-metered.bin"] = message(
    replace(SAMPLES[MemberRecord], network="metered", dead_after_ms=120_000)
)
GOLDEN["v9/011-heartbeat-held.bin"] = message(
    replace(SAMPLES[Heartbeat], held=(-3_600_000, 5000, 1_700_000_000_000, 3))
)
GOLDEN["v8/010-memberrecord-aliases.bin"] = message(
    replace(SAMPLES[MemberRecord], aliases=("203.0.113.1:7755",))
)
GOLDEN["v8/010-memberrecord-silence.bin"] = message(replace(SAMPLES[MemberRecord], silence_s=5))
GOLDEN["v10/010-memberrecord-decides-last.bin"] = message(replace(SAMPLES[MemberRecord], decides_last=True))
GOLDEN["v7/021-pull-full-disk.bin"] = message(replace(SAMPLES[Pull], is_disk_full=True))
GOLDEN["v7/021-pull-stranded.bin"] = message(replace(SAMPLES[Pull], has_stranded=True))
GOLDEN["v7/022-chunk-omitted.bin"] = message(replace(SAMPLES[Chunk], has_omitted=True))
GOLDEN["v10/021-pull-wanted.bin"] = message(replace(SAMPLES[Pull], wanted=(HEAD,)))
GOLDEN["v10/022-chunk-lost.bin"] = message(
    replace(SAMPLES[Chunk], lost_keys=((1, b"a"), (1, b"b")), lost_versions=((9, *HEAD), None))
)
for record in (
    _ASSIGNMENT,
    Founders(_ASSIGNMENT, [b"a" * 16, b"b" * 16], 2, [1]),
    ForwardedRequest(7, 6, (5, 1), True, False, [HEAD], b"call"),
    ForwardedResponse(7, Disposition.SERVED, [HEAD], b"result"),
    WatchPoll("wait", b"k", _POSITION, b"handle", True, 4096),
    PollResult("current", _POSITION, b"handle", [KeyChange("put", b"k1", b"v", "version")]),
):
    GOLDEN[f"v6/{type(record).__name__.lower()}.bin"] = Golden(
        record, msgspec.msgpack.encode(record), msgspec.msgpack.Decoder(type(record)).decode
    )


@pytest.mark.parametrize("name", GOLDEN)
def test_this_build_writes_the_same_bytes(name: str, request: pytest.FixtureRequest) -> None:
    """Each sample encodes to exactly its golden file, including signatures and certificates."""
    path = DIRECTORY / name
    if request.config.getoption("--write-golden") and not path.exists():
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(GOLDEN[name].written)
    assert path.read_bytes() == GOLDEN[name].written


@pytest.mark.parametrize("name", GOLDEN)
def test_this_build_reads_the_old_bytes(name: str) -> None:
    """Each golden file decodes to its sample value."""
    golden = GOLDEN[name]
    assert golden.read((DIRECTORY / name).read_bytes()) == golden.value


def test_no_file_is_left_over() -> None:
    """A golden file without a sample means that a message was removed or renamed, which may break old peers."""
    files = {str(path.relative_to(DIRECTORY)) for path in DIRECTORY.rglob("*") if path.is_file()}
    assert files == set(GOLDEN)
