"""A site's upload over a slow link crosses it about once, and the other members go on meanwhile."""

import pytest

from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.antientropy.running_pulls import RunningPulls
from peernode.protocol.inputs import Received, WaitForHeads
from peernode.protocol.links.peer import TransferClock
from peernode.protocol.outcomes import Done
from peernode.protocol.replica.stand_ins import StandIns

from ..mutation import caught_by, mutants_of, noop, scripts_of
from .checks import require
from .scripted import KEY, KEYSPACE, ScriptedCluster

VALUE = bytes(2000)
CHUNK_BYTES = 4 * len(VALUE)
CHUNK_S = 8.0
SEGMENT_S = 0.5


class Upload(ScriptedCluster):
    """The last node returns with a backlog of `chunks` to the first `hubs` nodes. Its links share one uplink."""

    def __init__(self, nodes: int, hubs: int, chunks: int, tombstone_age_s: float = 600.0) -> None:
        self.site, self.sent_bytes, self._busy_until_s = None, 0, 0.0
        super().__init__(nodes, tombstone_age_s=tombstone_age_s)
        self.write_everywhere()
        self.hubs, site, self.chunks = self.nodes[:hubs], self.nodes[-1], chunks
        self.isolate(site)
        self.keys = [b"backlog/%d" % number for number in range(4 * chunks)]
        for key in self.keys:
            self.put(site, key, VALUE)
        self.advance(1)
        self.crash(site)  # or gossip would repeat the writes
        self.site = site
        for hub in self.hubs:
            self.link(hub, site)
        self.boot(site)
        self.until(lambda: any(self.value(hub, self.keys[0]) for hub in self.hubs), 120, "traffic: no chunk")

    def _send(self, host, link, frame, bulk) -> None:
        pipe, send = host.pipes.get(link), super()._send
        if not bulk or pipe is None or host is not self.site:
            send(host, link, frame, bulk)
            return
        self.sent_bytes += len(frame)
        self._busy_until_s = max(self.now, self._busy_until_s) + CHUNK_S * len(frame) / CHUNK_BYTES
        name, their_link = pipe.other(host.name)
        for step in range(1, int((self._busy_until_s - self.now) / SEGMENT_S)):
            self.at(step * SEGMENT_S, lambda: self.handle(self.hosts[name], Received(their_link, ())))
        self.at(self._busy_until_s - self.now, lambda: send(host, link, frame, bulk))

    def finish(self, spare_chunks: int) -> None:
        self.until(
            lambda: all(self.value(hub, self.keys[-1]) for hub in self.hubs),
            2 * CHUNK_S * self.chunks,
            "traffic: the upload does not finish",
        )
        self.advance(CHUNK_S)
        sent = self.sent_bytes / CHUNK_BYTES
        require(sent < 1.1 * self.chunks + spare_chunks, f"traffic: {sent:.1f} chunks for {self.chunks}")


def chunks_outlast_the_timeout() -> None:
    Upload(2, hubs=1, chunks=4).finish(spare_chunks=0)


def three_hubs_pull() -> None:
    Upload(4, hubs=3, chunks=12).finish(spare_chunks=4)


def test_another_hub_takes_over_from_the_one_that_was_ahead():
    """A paused session resumes when the entries stop coming from the other hub."""
    cluster = Upload(3, hubs=2, chunks=12)
    cluster.until(lambda: any(map(is_paused, cluster.hubs)), 60, "no session pauses")
    (leader,) = [hub for hub in cluster.hubs if not is_paused(hub)]
    cluster.crash(leader)
    cluster.hubs.remove(leader)
    cluster.finish(spare_chunks=4)


def is_paused(hub) -> bool:
    return bool(hub.node.components.sync_receiver._running.paused)


def token_of_the_hub_at_a_fast_site() -> None:
    cluster = Upload(3, hubs=1, chunks=8)
    hub, fast, _ = cluster.nodes
    for _ in range(4):
        cluster.advance(0.8 * CHUNK_S)
        outcomes, seen = [], [key for key in cluster.keys if cluster.value(hub, key)]
        cluster.handle(fast, WaitForHeads(outcomes.append, tuple(hub.node.queries.root_store.token_heads)))
        cluster.until(lambda outcomes=outcomes: outcomes, 30, "token: no answer")
        require(isinstance(outcomes[0], Done), f"token: {outcomes[0]}")
        require(all(cluster.value(fast, key) for key in seen), "token: a key is missing")


def purge_during_an_upload() -> None:
    cluster = Upload(3, hubs=1, chunks=8, tombstone_age_s=3 * CHUNK_S)
    hub = cluster.hubs[0]
    cluster.put(hub)
    cluster.delete(hub)
    cluster.advance(1)
    cluster.until(lambda: hub.disk.get(KEYSPACE, KEY) is None, 5 * CHUNK_S, "share: the hub does not purge")
    cluster.finish(spare_chunks=2)
    cluster.heal()
    require(cluster.visible_values() == {None}, "the deleted key is back")
    require(all(cluster.visible_values(key) == {VALUE} for key in cluster.keys), "a key is lost")


@caught_by(chunks_outlast_the_timeout, "traffic")
def ignores_arriving_bytes(patch):
    """A session times out in the middle of its chunk."""
    patch.setattr(TransferClock, "on_bytes_received", lambda *_, **__: None)


@caught_by(three_hubs_pull, "traffic")
def each_hub_fetches_the_backlog(patch):
    """A session goes on although its entries arrive from another peer first."""
    patch.setattr(RunningPulls, "pause_if_overtaken", lambda *_: False)


@caught_by(token_of_the_hub_at_a_fast_site, "token")
def waits_for_the_gap_to_close(patch):
    """The head that a token names is not announced while the upload runs."""
    patch.setattr(StandIns, "promise", noop)


@caught_by(purge_during_an_upload, "share")
def waits_for_every_session(patch):
    """A node is not caught up while any session runs."""
    patch.setattr(SyncReceiver, "_awaits_prompt_peer", lambda self, now_s: self.is_catching_up)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Little is sent twice, and nothing else waits for the upload."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
