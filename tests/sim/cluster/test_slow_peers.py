"""A slow or stalled sync session delays only itself, and no backlog is fetched from every peer (running_pulls.py)."""

from collections import Counter
from math import inf

import pytest

from peernode.protocol.antientropy.pull_requests import PullRequests
from peernode.protocol.antientropy.pull_session import ResumePoints
from peernode.protocol.antientropy.running_pulls import RunningPulls

from ..mutation import caught_by, despite, mutants_of, scripts_of, wrap
from .checks import require
from .hosts import Host
from .scripted import ScriptedCluster

VALUE = bytes(2000)
BACKLOG = 40
CHUNK_BYTES = 4 * len(VALUE)
BACKLOG_BYTES = BACKLOG * len(VALUE)
SOON_S = 3.0
PURGE_AGE_S = 6.0


class Sites(ScriptedCluster):
    """A cluster that limits and counts the bulk traffic to its first node, the `hub`, which starts out cut off."""

    def __init__(self, nodes: int, tombstone_age_s: float = 600.0) -> None:
        self.received: Counter[str] = Counter()
        self.chunk_s: dict[str, float] = {}
        """For each slow sender, how long a full chunk takes to reach the hub."""
        self._busy_until_s: Counter[str] = Counter()
        super().__init__(nodes, tombstone_age_s=tombstone_age_s)
        self.hub, *self.sites = self.nodes
        self.write_everywhere()
        self.isolate(self.hub)
        self.received.clear()

    def _send(self, host, link, frame, bulk) -> None:
        pipe, send = host.pipes.get(link), super()._send
        if bulk and pipe is not None and pipe.other(host.name)[0] == "n1":
            self.received[host.name] += len(frame)
            if host.name in self.chunk_s:
                start_s = max(self.now, self._busy_until_s[host.name])
                self._busy_until_s[host.name] = start_s + self.chunk_s[host.name] * len(frame) / CHUNK_BYTES
                self.at(self._busy_until_s[host.name] - self.now, lambda: send(host, link, frame, bulk))
                return
        send(host, link, frame, bulk)

    def write_backlog(self, site: Host) -> None:
        for number in range(BACKLOG):
            self.put(site, b"%s/%d" % (site.name.encode(), number), VALUE)
        self.advance(1)

    def connect(self, site: Host) -> None:
        self.link(self.hub, site)
        self.until(lambda: self.hub.node.queries.is_linked(site.keys.node_id), 60, "no link")

    def await_writes(self, site: Host, within_s: float, otherwise: str) -> None:
        """Wait until the hub covers all writes of a site, which is what lets it acknowledge the next one."""

        def has_all() -> bool:
            held, written = (it.node.components.replica.versions.vector for it in (self.hub, site))
            return all(held.get(it, 0) == head for it, head in written.items() if it[0] == site.keys.node_id)

        self.until(has_all, within_s, otherwise)

    def require_traffic(self, backlogs: int, chunks: int) -> None:
        total = self.received.total()
        require(total < 1.1 * backlogs * BACKLOG_BYTES + chunks * CHUNK_BYTES, f"traffic: {self.received}")


def slow_upload(chunk_s: float = 8.0, *, is_purged: bool = False) -> None:
    """A fast site returns with one write while a slow one is uploading."""
    cluster = Sites(3, PURGE_AGE_S) if is_purged else Sites(3)
    slow, fast = cluster.sites
    cluster.isolate(slow)
    cluster.write_backlog(slow)
    cluster.put(fast)
    if is_purged:
        for site in cluster.sites:
            cluster.put(site, site.name.encode())
            cluster.delete(site, site.name.encode())
        cluster.advance(2 * PURGE_AGE_S)
        assert all(it.node.components.replica.horizons.by_keyspace for it in cluster.sites)
    cluster.chunk_s[slow.name] = chunk_s
    cluster.connect(slow)
    cluster.advance(2.5 * chunk_s)
    cluster.connect(fast)
    cluster.await_writes(fast, SOON_S, "share: the fast site is not served")
    assert cluster.value(cluster.hub, b"n2/%d" % (BACKLOG - 1)) is None
    cluster.await_writes(slow, 25 * chunk_s, "share: the slow site does not finish")
    if not is_purged:
        cluster.require_traffic(1, chunks=4)


def two_slow_uploads_and_a_restart() -> None:
    """Both sessions advance at once, and both resume."""
    cluster = Sites(3)
    cluster.isolate(cluster.sites[0])
    for site in cluster.sites:
        cluster.write_backlog(site)
        cluster.chunk_s[site.name] = 1.5
        cluster.hold_pulls(site, 1000)  # or it would fetch the other site's rows, and send them back
    for site in cluster.sites:
        cluster.link(cluster.hub, site)
    for key in (b"n2/28", b"n3/28"):
        cluster.until(lambda key=key: cluster.value(cluster.hub, key), 60, "share: a site does not advance")
    cluster.crash(cluster.hub)
    cluster.boot(cluster.hub)
    for site in cluster.sites:
        cluster.await_writes(site, 90, "share: a site does not finish")
    cluster.require_traffic(2, chunks=5)


def backlog_that_all_peers_have(first_chunk_s: float = 0.6, other_chunk_s: float = 0.6) -> float:
    """Return how long the hub takes to catch up."""
    cluster = Sites(4)
    first, *others = cluster.sites
    cluster.write_backlog(first)
    for site in cluster.sites:  # or gossip would repeat the writes
        cluster.crash(site)
    for site in cluster.sites:
        cluster.boot(site)
    cluster.advance(3)
    cluster.chunk_s = {first.name: first_chunk_s} | {it.name: other_chunk_s for it in others}
    cluster.connect(first)
    start_s = cluster.now
    for site in others:
        cluster.link(cluster.hub, site)
    cluster.await_writes(first, 60, "share: the hub does not catch up")
    taken_s = cluster.now - start_s
    cluster.advance(10)
    cluster.require_traffic(1, chunks=5)
    return taken_s


def equally_fast_peers() -> None:
    backlog_that_all_peers_have()


def test_a_fast_peer_takes_over_from_a_slow_one():
    """The slow peer alone would take 40 s."""
    assert backlog_that_all_peers_have(4.0, 0.01) < 20


@pytest.mark.parametrize("chunk_s", [0.6, 2.0])
def test_manifests_of_a_slow_and_a_fast_site_are_both_applied(chunk_s):
    """The fast site's manifest interrupts the slow session, which then resumes."""
    slow_upload(chunk_s, is_purged=True)


@caught_by(slow_upload, "share")
def one_session_runs_to_its_end(patch):
    """No session starts while another is running."""
    patch.setattr(RunningPulls, "next_start_s", lambda self, **_: inf if self else 0.0)


def lists_nothing_as_held(patch):
    """A pull does not list the entries beyond its heads, which would spare them without a resume point too."""
    patch.setattr(PullRequests, "_held_beyond_heads", lambda _: ())


@caught_by(despite(lists_nothing_as_held, two_slow_uploads_and_a_restart), "traffic")
def peers_share_a_resume_point(patch):
    """Only the latest resume point is kept."""
    wrap(patch, ResumePoints, "save", lambda original, self, *rest: self.clear() or original(self, *rest))


@caught_by(equally_fast_peers, "traffic")
def every_peer_sends_the_backlog(patch):
    """Sessions that bring the same entries all go on."""
    patch.setattr(RunningPulls, "redundant", lambda *_: ())


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Each site gets its share, and little is sent twice."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
