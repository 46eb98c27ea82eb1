"""`api.info`, `node.status` and `node.health`: a node's capabilities, current state and problems."""

from collections import Counter

from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import node_text

from ..api.api import Api
from ..api.display_names import name_of
from ..api.rpc_types import NoParams, Responder
from ..api.subscriptions import NotificationSink
from ..features.access.redaction import visible_finding
from ..features.blobs.service import blob_service
from ..features.locks.defaults import tolerated_outage_ms
from ..features.sharding.local_shards import complete_replicas, key_count
from ..method_table import METHOD_TABLE, TEST_ONLY_METHODS
from ..responses import Clock, Health, Info, Status, StoreInfo
from ..system import python_build
from ..system.memory import resident_bytes
from ..version import VERSION
from .claims.methods import CLAIMS
from .diagnostics.conditions import conditions_status
from .diagnostics.health import all_findings
from .diagnostics.witness_fault_tolerance import describe_fault_tolerance
from .key_counts import user_key_count


def info(api: Api, _: NoParams, respond: Responder[Info]) -> None:
    protocol = [api.node.config.protocol_min, api.node.config.protocol_max]
    methods = METHOD_TABLE.keys() - (TEST_ONLY_METHODS if api.runtime.links.faults is None else ())
    respond(
        {
            "version": VERSION,
            "protocol": protocol,
            "methods": sorted(methods),
            "outage_ms": tolerated_outage_ms(api),
            "time_ms": api.node.time_ms(api.now()),
        }
    )


def status(api: Api, _: NoParams, respond: Responder[Status]) -> None:
    node, claims = api.node, CLAIMS.get(api)
    completeness, first_sync = claims.completeness()
    disk_bytes, used_bytes = api.runtime.disk.store_bytes()
    replicas = complete_replicas(api)
    states = Counter(member.state.value for member in node.members.values())
    states[MemberState.ALIVE.value] += 1
    response: Status = {
        "name": node.config.name,
        "id": node_text(node.node_id),
        "cluster_id": api.runtime.keys.cluster_id.hex(),
        "version": VERSION,
        "protocol": node.config.protocol_max,
        "python": python_build.version(),
        "slow_python": python_build.is_slow(),
        "state": "leaving"
        if node.is_leaving or node.is_handing_off
        else "isolated"
        if claims.is_cut_off()
        else "alive",
        "leave_waits_for": node.leave_waits_for(),
        "address": node.record.address,
        "network": node.config.network.value,
        "dead_after_ms": node.record.dead_after_ms,
        "members": dict(states),
        "keys": api.store.queries.content.keys,
        "user_keys": user_key_count(api),
        "digest": f"{api.store.queries.content.content_digest:032x}",
        "shard_replicas": len(replicas),
        "shard_keys": sum(key_count(api, replica) for replica in replicas),
        "markers": api.store.queries.tombstones,
        "rolls": api.store.queries.manifests_sent,
        "written_anew": api.store.queries.resurrected_count,
        "collection_rows": api.store.queries.collections.has_rows,
        "loop_lag_ms": round(api.runtime.lag_ms, 3),
        "run": node.identity.run,
        "uptime_ms": api.uptime_ms,
        "socket": api.shared.socket,
        "data_dir": api.shared.data_dir,
        "links": len(api.runtime.links.by_id),
        "received_bytes": api.runtime.links.traffic.received,
        "sent_bytes": api.runtime.links.traffic.sent,
        "clock": clock_view(api),
        "store": "full" if api.runtime.disk.measure().full_reason else "ok",
        "sync_ms": round(api.runtime.disk.health.sync_s * 1000, 3),
        "disk_bytes": disk_bytes,
        "used_bytes": used_bytes,
        "memory_bytes": resident_bytes(),
        "memory_target_bytes": api.runtime.memory.target_bytes,
        "refused": {fault.value: count for fault, count in node.close_counts.items()},
        "refusing_seeds": {
            seed: failure.detail for seed, failure in api.runtime.links.dialer.refusing_seeds.items()
        },
        "completeness": completeness,
        "first_sync": first_sync,
    }
    if uplink := claims.uplink_status():
        response["leaf"] = uplink
    else:
        response["conditions"] = conditions_status(api)
    respond(response)


def store_info(api: Api, _: NoParams, respond: Responder[StoreInfo]) -> None:
    """Describe the store to a user who may back it up, but may not call `node.status`."""
    respond(
        {
            "name": api.node.config.name,
            "cluster_id": api.runtime.keys.cluster_id.hex(),
            "keys": api.store.queries.content.keys,
            "disk_bytes": api.runtime.disk.store_bytes()[0],
            "collection_rows": api.store.queries.collections.has_rows,
            "has_blobs": blob_service(api.runtime).progress().blobs > 0,
            "has_users": bool(api.node.users.users(limit=1)),
            "clock": clock_view(api),
        }
    )


def clock_view(api: Api) -> Clock:
    """Describe the skew between this machine's clock and the clocks of the rest of the cluster."""
    skew = api.node.skew
    return {
        "correction_ms": round(skew.correction_ms),
        "jump_ms": skew.jump_ms,
        "suspect": skew.is_suspect,
        "disputed": skew.is_disputed,
        "offsets_ms": {name_of(api, node): round(offset) for node, offset in skew.offsets_ms.items()},
        "held_back": [],
    }


def health(api: Api, _: NoParams, respond: Responder[Health], sink: NotificationSink) -> None:
    reasons, warnings = list[str](), list[str]()
    for finding in all_findings(api):
        (warnings if finding.get("is_awaited") else reasons).append(
            visible_finding(sink.login, finding)["text"]
        )
    response: Health = {"healthy": not reasons, "reasons": reasons}
    if warnings:
        response["warnings"] = warnings
    if warnings and not reasons:
        response["is_awaited"] = True
    if (silent_ms := CLAIMS.get(api).uplink_silent_ms()) is not None:
        response["member_silent_ms"] = silent_ms
    if fault_tolerance := describe_fault_tolerance(api):
        response["may_fail"] = fault_tolerance
    respond(response)
