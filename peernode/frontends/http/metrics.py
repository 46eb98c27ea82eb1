"""The /metrics route, as documented in docs/reference/metrics.md. No metric requires a scan of the store."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import accumulate

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.commit.transaction import majority
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import node_text

from ...admin.diagnostics.voter_availability import count_available_voters
from ...api.access.control import ACCESS
from ...api.api import Api
from ...api.metrics import BUCKET_BOUNDS_S, DurationHistogram
from ...features.blobs.service import blob_service
from ...features.leaves.listing import leaf_views
from ...features.sharding.local_shards import LagTotals, complete_replicas, key_count, local_replicas
from ...features.sharding.placement_view import STATES
from ...limits import METRICS_MEMBERS_MAX
from ...responses import Status
from ...system.disk_usage import UNLIMITED_BYTES, disk_usage
from ...text.leaves import LEAF_STATES, Leaf, leaf_state
from .api_adapter import call_for
from .messages import HttpRequest, HttpResponse

OPEN_METRICS = "application/openmetrics-text"
LEAF_GAUGES: dict[str, tuple[str, Callable[[Leaf], float | None]]] = {
    "leaf_away_seconds": ("Time since a leaf's last contact.", lambda leaf: leaf["away_ms"] / 1000),
    "leaf_problem_seconds": ("How long a site has had any problem.", lambda leaf: leaf["problem_ms"] / 1000),
    "leaf_other_problem_seconds": (
        "How long a site has had a problem, apart from absences.",
        lambda leaf: leaf["other_problem_ms"] / 1000,
    ),
    "leaf_current": ("Whether a leaf has been sent every change.", lambda leaf: leaf["current"]),
    "leaf_cloned": ("Whether two machines use a leaf's identity.", lambda leaf: leaf["cloned"]),
    "leaf_healthy": ("Whether a leaf has last reported no problem.", lambda leaf: leaf["healthy"]),
    "leaf_stopped_bridges": (
        "Bridges of a leaf that have exited.",
        lambda leaf: sum(bridge["state"] == "stopped" for bridge in leaf["bridges"]),
    ),
}
"""The gauges that have one series for each leaf: their help text, and their value, which is None if unknown."""


async def metrics(api: Api, request: HttpRequest) -> HttpResponse:
    """Return this node's metrics in the Prometheus text format or in OpenMetrics."""
    status = await call_for(api, request, "node.status", {})
    health = await call_for(api, request, "node.health", {})
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    groups = (
        node_metrics(api, status, is_healthy=health["healthy"]),
        member_metrics(api, status),
        roster_metrics(api),
        leaf_metrics(api, status),
        store_metrics(api, status),
        transfer_metrics(api),
        shard_metrics(api),
        voting_metrics(api),
        usage_metrics(api),
    )
    registry.register(StaticCollector([family for group in groups for family in group]))
    # Do not pass the Accept header on: the library would copy its version into the response's Content-Type.
    encode, media_type = choose_encoder(
        OPEN_METRICS if OPEN_METRICS in request.headers.get("accept", "") else ""
    )
    return HttpResponse(encode(registry), media_type)


class StaticCollector:
    """A Prometheus collector that returns a fixed list of already computed metrics."""

    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


def node_metrics(api: Api, status: Status, *, is_healthy: bool) -> Iterator[Metric]:
    build = {(status["version"], str(status["protocol"])): 1}
    yield gauge(
        "build_info",
        "The peernode version, and the highest protocol version that it supports.",
        build,
        "version",
        "protocol",
    )
    yield gauge("healthy", "Whether `peernode health` finds nothing wrong.", is_healthy)
    yield gauge(
        "isolated",
        "Whether this node reaches no other member, although it expects two or more.",
        api.node.is_isolated,
    )
    yield gauge(
        "loop_lag_seconds", "Recent scheduling delay of the event loop.", status["loop_lag_ms"] / 1000
    )
    yield gauge(
        "memory_target_bytes", "The value of `run --memory`, or its default.", api.runtime.memory.target_bytes
    )
    clock = status["clock"]
    yield gauge(
        "clock_correction_seconds", "Cluster time minus this machine's time.", clock["correction_ms"] / 1000
    )
    yield gauge("clock_suspect", "Whether this machine's clock seems wrong.", clock["suspect"])
    faults = {(fault,): count for fault, count in status["refused"].items()}
    yield counter(
        "link_faults", "Peer links and connections that were refused or closed, by reason.", faults, "fault"
    )
    yield counter("received_bytes", "Bytes received from other nodes.", status["received_bytes"])
    yield counter("sent_bytes", "Bytes sent to other nodes.", status["sent_bytes"])
    relay = api.runtime.links.relay
    yield gauge(
        "relay_streams", "Connections that this node relays between other members.", len(relay.streams)
    )
    yield counter(
        "relay_bytes", "Bytes that this node has relayed between other members.", relay.bytes_copied
    )


def member_metrics(api: Api, status: Status) -> Iterator[Metric]:
    assert api.shared.metrics is not None
    node, states = api.node, Counter(status["members"])
    yield gauge(
        "members",
        "Number of members in each state, including this node.",
        {(state,): states[state] for state in MemberState},
        "state",
    )
    changes = {(state,): api.shared.metrics.member_changes[state] for state in MemberState}
    yield counter("member_changes", "Member state changes, by new state.", changes, "state")
    peers = [member for member in node.members.values() if member.state is not MemberState.LEFT]
    by_labels = {
        (peer.record.name, node_text(peer.node)[:8]): peer
        for peer in peers
        if len(peers) <= METRICS_MEMBERS_MAX
    }
    lags = {
        labels: api.store.queries.lag(member.node)
        for labels, member in by_labels.items()
        if node.is_linked(member.node) or member.node not in node.indirect_peers
    }
    rtts_ms = {labels: node.rtt_ms(member.node) for labels, member in by_labels.items()}
    up = {labels: member.state is MemberState.ALIVE for labels, member in by_labels.items()}
    rtts_s = {labels: ms / 1000 for labels, ms in rtts_ms.items() if ms is not None}
    in_shards = LagTotals(api)
    behind = {labels: lag.behind + in_shards.behind[by_labels[labels].node] for labels, lag in lags.items()}
    ahead = {labels: lag.ahead + in_shards.ahead[by_labels[labels].node] for labels, lag in lags.items()}
    yield gauge("member_up", "Whether a member is alive.", up, "member", "id")
    yield gauge("member_rtt_seconds", "Round-trip time to a member.", rtts_s, "member", "id")
    yield gauge("sync_behind", "Writes that a member has, and this node lacks.", behind, "member", "id")
    yield gauge("sync_ahead", "Writes that this node has, and a member lacks.", ahead, "member", "id")


def roster_metrics(api: Api) -> Iterator[Metric]:
    """Yield the metrics that say when each member of the roster was last heard, and how long it has been away.

    A large cluster has series only for the members that are away, because an alert needs no others.
    """
    roster = api.node.attendance(api.now())
    by_labels = {
        (attendance.entry.name, node_text(node)[:8]): attendance
        for node, attendance in roster.items()
        if attendance.away_ms or len(roster) - 1 <= METRICS_MEMBERS_MAX
    }
    seen_s = {
        labels: attendance.last_seen_ms / 1000
        for labels, attendance in by_labels.items()
        if attendance.last_seen_ms is not None
    }
    away_s = {labels: attendance.away_ms / 1000 for labels, attendance in by_labels.items()}
    yield gauge(
        "member_last_seen_timestamp_seconds",
        "When a member was last heard, in cluster time.",
        seen_s,
        "member",
        "id",
    )
    yield gauge(
        "member_away_seconds", "How long a member is known to have been away.", away_s, "member", "id"
    )


def leaf_metrics(api: Api, status: Status) -> Iterator[Metric]:
    """Yield the metrics of this leaf's link, and those of the leaves that this member knows.

    If there are many leaves, only those with a problem have their own series. No label contains text that a leaf
    has chosen.
    """
    own = status.get("leaf")
    yield gauge(
        "leaf_connected", "Whether this leaf is connected to a member.", bool(own["member"]) if own else {}
    )
    yield gauge(
        "leaf_waiting_rows", "Rows that this leaf has yet to upload.", own["waiting_rows"] if own else {}
    )
    views = (
        [] if own or api.store.queries.filling_error else leaf_views(api, api.node.known_leaves(api.now()))
    )
    leaves = [leaf for leaf in views if not leaf["replaced"]]
    states = Counter(map(leaf_state, leaves))
    yield gauge(
        "leaves",
        "Number of leaves in each state.",
        {(state,): states[state] for state in LEAF_STATES},
        "state",
    )
    listed = {
        (leaf["user"], leaf["id"][:8]): leaf
        for leaf in leaves
        if len(leaves) <= METRICS_MEMBERS_MAX or leaf["site_problems"]
    }
    for name, (help_text, value_of) in LEAF_GAUGES.items():
        values = {labels: value for labels, leaf in listed.items() if (value := value_of(leaf)) is not None}
        yield gauge(name, help_text, values, "user", "id")


def store_metrics(api: Api, status: Status) -> Iterator[Metric]:
    assert api.shared.metrics is not None
    yield gauge("keys", "Keys that have a value.", status["keys"])
    if status["markers"] is not None:
        yield gauge("tombstones", "Tombstones of deleted or expired keys.", status["markers"])
    yield counter("expired_keys", "Keys that have expired.", api.store.queries.expired)
    yield gauge("store_bytes", "The size of the database.", status["disk_bytes"])
    yield gauge("store_writable", "Whether the database accepts writes.", status["store"] == "ok")
    with suppress(OSError):  # the data directory may have been deleted
        if (free := disk_usage(api.runtime.data_dir.path).free) != UNLIMITED_BYTES:
            yield gauge("disk_free_bytes", "Free space on the disk of the data directory.", free)
    yield histogram(
        "commit_duration_seconds", "How long commits waited for the disk.", {(): api.shared.metrics.commits}
    )


def transfer_metrics(api: Api) -> Iterator[Metric]:
    blobs = blob_service(api.runtime)
    progress, counters = blobs.progress(), blobs.counters
    incomplete = progress.blobs_incomplete
    states = {("complete",): progress.blobs - incomplete, ("incomplete",): incomplete}
    remaining = {("blob",): progress.bytes_remaining, ("snapshot",): api.runtime.snapshots.progress()[1]}
    yield gauge(
        "blobs", "Blobs that this node's entries name, by whether it has all their chunks.", states, "state"
    )
    yield gauge(
        "transfer_remaining_bytes", "Bytes of blobs and snapshots yet to be received.", remaining, "kind"
    )
    yield gauge("chunk_store_bytes", "The size of the chunk files.", blobs.bytes_stored)
    yield counter(
        "chunk_received_bytes", "Bytes of chunks fetched from other nodes.", counters.bytes_received
    )
    yield counter("chunk_sent_bytes", "Bytes of chunks sent to other nodes.", counters.bytes_sent)
    yield counter("corrupt_chunks", "Chunks that were found to be damaged.", counters.chunks_corrupt)
    yield counter(
        "collected_chunks", "Chunks that were deleted because nothing needs them.", counters.chunks_collected
    )


def shard_metrics(api: Api) -> Iterator[Metric]:
    definitions = api.node.shards.definitions.values()
    shards = Counter({(definition.name, state): 0 for definition in definitions for state in STATES})
    shards.update(
        (definition.name, location.state)
        for definition in definitions
        for location in api.node.claims.locations(definition.id)
    )
    replicas = Counter(
        {
            (definition.name, state): 0
            for definition in definitions
            for state in ("filling", "ready", "draining")
        }
    )
    replicas.update((replica.definition.name, replica.state.name.lower()) for replica in local_replicas(api))
    keys = {(definition.name,): 0 for definition in definitions}
    for replica in complete_replicas(api):
        keys[replica.definition.name,] += key_count(api, replica)
    forwarded = {(code,): count for code, count in api.node.shards.forwarded_counts.items()}
    yield gauge(
        "shards", "Shards of a keyspace in each state, as this node sees them.", shards, "keyspace", "state"
    )
    yield gauge("shard_replicas", "Shard replicas on this node in each state.", replicas, "keyspace", "state")
    yield gauge("shard_keys", "Keys in this node's complete shard replicas.", keys, "keyspace")
    yield counter(
        "shard_handoffs", "Shard replicas that this node has handed off.", api.node.shards.handoff_count
    )
    yield counter(
        "forwarded", "Requests that this node forwarded to a shard replica, by result.", forwarded, "code"
    )


def voting_metrics(api: Api) -> Iterator[Metric]:
    tolerance: dict[tuple[str, ...], float] = {}
    unavailable: dict[tuple[str, ...], float] = {}
    for keyspace in api.node.keyspaces():
        if voters := api.node.voters(keyspace.id):
            available = count_available_voters(api, keyspace.id)
            tolerance[keyspace.name,] = available - majority(len(voters))
            unavailable[keyspace.name,] = len(voters) - available
    yield gauge(
        "keyspace_unavailable_voters", "Voters of a keyspace that cannot vote.", unavailable, "keyspace"
    )
    yield gauge(
        "keyspace_failure_tolerance",
        "Number of additional voter failures that a keyspace tolerates. Negative if it has no quorum.",
        tolerance,
        "keyspace",
    )
    time_ms = api.node.time_ms(api.now())
    ages_ms = [time_ms - timestamp_ms(timestamp) for timestamp in api.node.timestamps_in_doubt()]
    yield gauge(
        "transactions_in_doubt",
        "Transactions that this node has voted on and whose outcome it does not know.",
        len(ages_ms),
    )
    yield gauge(
        "oldest_in_doubt_seconds", "Age of the oldest transaction in doubt.", max([0, *ages_ms]) / 1000
    )


def usage_metrics(api: Api) -> Iterator[Metric]:
    assert api.shared.metrics is not None
    api.shared.metrics.flush_cached_calls()
    durations = {(method,): histogram for method, histogram in api.shared.metrics.durations.items()}
    yield counter(
        "requests",
        "API requests received over the socket and HTTP.",
        api.shared.metrics.requests,
        "method",
        "code",
    )
    yield histogram("request_duration_seconds", "Duration of API requests.", durations, "method")
    yield counter(
        "access_refused", "Refused logins and requests.", ACCESS.get(api).refusals, "frontend", "why"
    )
    commands = {(name,): count for name, count in api.shared.redis.calls.items()}
    yield counter("redis_commands", "Commands received from Redis clients.", commands, "command")
    yield counter("redis_hits", "Key lookups by Redis clients that found the key.", api.shared.redis.hits)
    yield counter(
        "redis_misses", "Key lookups by Redis clients that did not find the key.", api.shared.redis.misses
    )
    events, lost = api.node.event_counts
    yield counter("events", "Events that have reached this node.", events)
    yield counter("events_lost", "Published events that never reached this node.", lost)
    counts = api.shared.cache.counts
    yield counter("cache_hits", "Reads of the local cache that found an entry.", counts.hits)
    yield counter("cache_misses", "Reads of the local cache that found no entry.", counts.misses)
    yield counter("cache_evictions", "Entries evicted from the local cache to free space.", counts.evictions)
    yield gauge("cache_entries", "Number of entries in the local cache.", len(api.shared.cache))
    yield gauge("cache_bytes", "Total size of the entries in the local cache.", api.shared.cache.bytes_held)


def gauge[Labels: tuple[str, ...]](
    name: str, help_text: str, values: float | Mapping[Labels, float], *labels: str
) -> Metric:
    return with_samples(GaugeMetricFamily(f"peernode_{name}", help_text, labels=labels), values)


def counter[Labels: tuple[str, ...]](
    name: str, help_text: str, values: float | Mapping[Labels, float], *labels: str
) -> Metric:
    return with_samples(CounterMetricFamily(f"peernode_{name}", help_text, labels=labels), values)


def with_samples[Labels: tuple[str, ...]](
    family: GaugeMetricFamily | CounterMetricFamily, values: float | Mapping[Labels, float]
) -> Metric:
    samples: Iterable[tuple[tuple[str, ...], float]]
    samples = values.items() if isinstance(values, Mapping) else [((), values)]
    for labels, value in samples:
        family.add_metric(labels, float(value))
    return family


def histogram[Labels: tuple[str, ...]](
    name: str, help_text: str, series: Mapping[Labels, DurationHistogram], *labels: str
) -> Metric:
    family = HistogramMetricFamily(f"peernode_{name}", help_text, labels=labels)
    bounds = [*map(str, BUCKET_BOUNDS_S), "+Inf"]
    for values, durations in series.items():
        family.add_metric(
            values, list(zip(bounds, accumulate(durations.counts), strict=True)), durations.sum_s
        )
    return family
