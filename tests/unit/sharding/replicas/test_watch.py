"""Flow control, expiry and tokens of watches on sharded keyspaces. Faults are simulated in tests/sim/shards."""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from functools import partial
from random import Random

import msgspec

from peernode.protocol.features.sharding.watch.server import WatchServer
from peernode.protocol.features.sharding.watch.sharded_watch import ShardedWatch, shards_with_prefix
from peernode.protocol.inputs import Put, ShardInput
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.limits import WATCH_FETCHES_MAX, WATCH_POLL_S, WATCH_RESULT_BYTES_MAX
from peernode.protocol.recovery.write_gate import fresh_lineage
from peernode.protocol.tokens.polls import PollResult, ShardPosition
from peernode.protocol.tokens.watch import RESYNC_TOKEN, TokenEncoder, decode_token

from .lone_node import LoneNode

NOW_MS = 1_800_000_000_000


class WatchedNode(LoneNode):
    """A member with a watch on its own shards. `sizes` has the encoded size of every poll result."""

    def __init__(self, shards):
        super().__init__()
        self.replicas, self.server, self.sizes = (
            self.create(shards),
            WatchServer(self, b"a", self.cluster.now_s),
            [],
        )
        self.watch = ShardedWatch(self.replicas[0].placement, b"", {})
        assert self.read() == []

    def dispatch(self, node_input):
        self.cluster.handle(self.rig, node_input)

    def version_of(self, entry):
        return ""

    def poll(self):
        for replica in self.replicas:
            self.server.on_changes(replica)
        while polls := self.watch.take_polls():
            for shard, poll in polls:
                self.server.serve(self.replicas[shard], poll, partial(self._on_result, shard, poll))

    def _on_result(self, shard, poll, result):
        if isinstance(result, PollResult):
            self.sizes.append(len(msgspec.msgpack.encode(result)))
            self.watch.on_result(shard, poll, result)

    def read(self):
        changes = []
        while update := self.poll() or self.watch.peek():
            assert not update.is_resync
            changes += update.changes
            self.watch.advance(update)
        return changes


def test_a_stalled_client_stops_the_polling():
    """Only a few large results are held. The replicas' watchers expire, and the watch continues without them."""
    node = WatchedNode(16)
    for replica in node.replicas:
        node.put(replica, bytes(100_000))
    node.poll()
    assert sum(node.sizes) // 100_000 == WATCH_FETCHES_MAX
    node.server.tick(node.cluster.now_s + WATCH_POLL_S)
    assert node.server.watcher_count == 0
    assert len(node.read()) == 16


def test_a_large_commit_is_split():
    """A token from the middle of the commit delivers all of it again."""
    node, keys = WatchedNode(1), [b"%d" % number for number in range(8)]
    node.rig.handle(
        *(ShardInput(node.replicas[0].shard, Put(None, "big", key, bytes(200_000))) for key in keys)
    )
    node.cluster.until(lambda: node.replicas[0].components.change_feed.active)
    node.poll()
    partway = node.watch.peek().moved
    assert [it.key for it in node.read()] == keys
    assert max(node.sizes) < WATCH_RESULT_BYTES_MAX
    node.watch.close()
    node.poll()
    assert not node.replicas[0].components.change_feed.watchers
    node.watch = ShardedWatch(node.replicas[0].placement, b"", partway)
    assert [it.key for it in node.read()] == keys


def test_a_prefix_with_a_hash_tag_needs_one_shard():
    """An incomplete or empty tag does not determine the shard."""
    placement = Placement(shards=256)
    assert shards_with_prefix(placement, b"user:{7}:") == [placement.shard_of(b"user:{7}:{x}")]
    assert {len(shards_with_prefix(placement, it)) for it in (b"", b"user:{7", b"{}{7}")} == {256}


def positions_after(runs, shards=256):
    """Return positions in shards whose three replicas, out of 12 members, have each written in `runs` processes."""
    rng = Random(1)
    nodes = [rng.randbytes(32) for _ in range(12)]
    return {
        shard: ShardPosition(
            [
                (node, fresh_lineage(NOW_MS + run, rng, 0), 50_000)
                for node in rng.sample(nodes, 3)
                for run in range(runs)
            ],
            [],
            NOW_MS,
            None,
        )
        for shard in range(shards)
    }


def test_tokens_of_256_shards_are_bounded():
    """They decode to the same positions, until they are too long and are replaced."""
    encoder = TokenEncoder(5, b"", [])
    for runs, chars_max in ((1, 15_000), (4, 40_000)):
        token = encoder.encode(positions := positions_after(runs))
        assert len(token) < chars_max
        assert decode_token(token).positions == positions
    assert encoder.encode(positions_after(13)) == RESYNC_TOKEN


def test_a_damaged_token_never_raises():
    """A token is client input. A truncated one is always rejected."""
    token = urlsafe_b64decode(TokenEncoder(5, b"", []).encode(positions_after(1, shards=2)))
    for at in range(len(token)):
        assert decode_token(urlsafe_b64encode(token[:at]).decode()) is None
        for byte in (b"\0", b"\x7f", b"\x91", b"\xff"):
            decode_token(urlsafe_b64encode(token[:at] + byte + token[at + 1 :]).decode())
