"""Compression and parts of frames on a link: what they save, what they keep apart, and their bounds."""

import zlib
from random import Random

import msgspec
import pytest

from peernode.limits import LINK_WINDOW_BITS, SEND_BYTES_MAX
from peernode.net.compression import FLUSH_MARK, FrameCompression
from peernode.net.link import Link, TrafficCounters
from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.limits import FRAME_BYTES_MAX
from peernode.protocol.wire.envelope import Envelope, EnvelopeHeader
from peernode.protocol.wire.frames import HEADER, FrameDecoder, FrameKind, frame

BATCH, FORWARD, RELAY_OFFER = 20, 87, 95


def message(content, message_type=BATCH):
    encode = msgspec.msgpack.encode
    header = EnvelopeHeader(1, bytes(16), message_type, bytes(32), 1, 1, 1, 0, msgspec.Raw(encode(content)))
    return frame(FrameKind.ENVELOPE, encode(Envelope(encode(header), bytes(64))))


class Wire:
    """Two ends of a link. The test moves the bytes of each write, which the sockets otherwise do."""

    def __init__(self, *, is_compressed=True):
        options = {"is_compressed": is_compressed}
        self.near, self.far = (
            Link(1, b"", None, FrameDecoder(), [], TrafficCounters(), None, **options) for _ in "ab"
        )
        self.deliveries = []

    @property
    def received(self):
        return [frame(FrameKind.ENVELOPE, it) for delivery in self.deliveries for it in delivery]

    def receive(self, data):
        self.far._deliver(FrameDecoder().feed(data), lambda _, envelopes: self.deliveries.append(envelopes))

    def write(self):
        self.receive(data := self.near.outbox.take())
        return data

    def carry(self, *messages):
        for it in messages:
            self.near.send(it, bulk=True)
        return b"".join(iter(self.write, b""))


def test_any_mix_of_messages_arrives_whole():
    """Messages of all sizes arrive in order, whether they compress, bypass the window, or restart it."""
    rng, wire, sent = Random(1), Wire(), []
    for _ in range(150):
        sizes = rng.choices((0, 100, 2000, 40_000, 100_000), k=rng.randint(1, 3))
        noise = [rng.randbytes(size) for size in sizes]
        sent += (burst := [message(rng.choice((it, it.hex(), b"\0access" + it))) for it in noise])
        wire.carry(*burst)
    assert wire.received == sent


def test_repetition_is_saved_and_noise_costs_only_the_headers_of_parts():
    """A message refers to earlier ones, and one that does not compress is not enlarged by the attempt."""
    wire, noise = Wire(), Random(1).randbytes
    wire.carry(small := message(noise(300)))
    assert len(wire.carry(small)) < 30
    assert len(wire.carry(medium := message(noise(20_000)))) <= len(medium)
    assert len(wire.carry(large := message(noise(250_000)))) <= len(large) + 8 * HEADER.size


def test_noise_is_only_sampled_until_text_follows():
    """Of many large writes that do not compress, only the first is deflated, and the next text shrinks again."""
    compression, noise = FrameCompression(LINK_WINDOW_BITS, FRAME_BYTES_MAX), Random(1).randbytes
    compression.pack(noise(SEND_BYTES_MAX))
    deflater = compression._deflater
    assert all(compression.pack(it) == it for it in map(noise, [SEND_BYTES_MAX] * 10))
    assert compression._deflater is deflater
    assert len(compression.pack(noise(10_000).hex().encode())) < 13_000


@pytest.mark.long
def test_pings_count_towards_a_delivery():
    """Empty messages are delivered in bounded portions too."""
    wire, sender = Wire(), FrameCompression(LINK_WINDOW_BITS, FRAME_BYTES_MAX)
    wire.receive(b"".join(sender.pack(frame(FrameKind.ENVELOPE, b"") * 110_000) for _ in range(2)))
    assert len(wire.deliveries) == 2


@pytest.mark.parametrize(
    ("prefix", "message_type"),
    [(b"\0access", BATCH), (b"\0ticket", BATCH), (b"\0invite", BATCH), (b"", FORWARD), (b"", RELAY_OFFER)],
)
def test_credentials_stay_out_of_the_window(prefix, message_type):
    """A right guess at a credential is no shorter on the wire than a wrong one."""
    secret, wrong, lengths = Random(1).randbytes(32), Random(2).randbytes(32), set()
    for guess in (secret, wrong):
        wire = Wire()
        assert wire.carry(row := message(prefix + secret, message_type)) == row
        lengths.add(len(wire.carry(message(guess))))
    assert max(lengths) - min(lengths) <= 2


@pytest.mark.parametrize("is_compressed", [False, True])
def test_a_heartbeat_overtakes_a_large_value(is_compressed):
    """A control message waits for one write of at most `SEND_BYTES_MAX`, even in the middle of a large value."""
    wire, large, heartbeat = (
        Wire(is_compressed=is_compressed),
        message(Random(1).randbytes(500_000)),
        message(b""),
    )
    wire.near.send(large, bulk=True)
    assert len(wire.write()) <= SEND_BYTES_MAX <= 32 * 1024
    wire.near.send(heartbeat, bulk=False)
    wire.write()
    assert wire.received == [heartbeat]
    wire.carry()
    assert wire.received == [heartbeat, large]


def test_expansion_is_bounded():
    """One frame expands to a limit, and the frames of one read are delivered in bounded portions."""
    wire, sender = Wire(), FrameCompression(LINK_WINDOW_BITS, 2 * FRAME_BYTES_MAX)
    wire.receive(b"".join(sender.pack(message(bytes(600_000))) for _ in range(6)))
    assert [len(it) for it in wire.deliveries] == [2, 2, 2]
    with pytest.raises(ProtocolViolation) as caught:
        wire.receive(sender.pack(2 * message(bytes(600_000))))
    assert caught.value.reason is CloseReason.TOO_LARGE


@pytest.mark.parametrize(
    ("is_compressed", "data"),
    [
        (False, FrameCompression(LINK_WINDOW_BITS, 1000).pack(message(b""))),
        (True, frame(FrameKind.COMPRESSED, b"\xff" * 40)),
        (True, frame(FrameKind.COMPRESSED, zlib.compress(message(b""), wbits=-9) + FLUSH_MARK)),
        (True, frame(FrameKind.PART, frame(FrameKind.PART, message(b"")))),
    ],
    ids=["not agreed", "damaged", "ended", "nested"],
)
def test_a_wrong_frame_is_a_violation(is_compressed, data):
    """A link closes on compression that it has refused or cannot read, and on parts within parts."""
    with pytest.raises(ProtocolViolation) as caught:
        Wire(is_compressed=is_compressed).receive(data)
    assert caught.value.reason is CloseReason.MALFORMED
