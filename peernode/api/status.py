"""node.status, node.health: what a node is and does, and whether all is well."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from peernode.protocol.clock import SUSPECT_MS
from peernode.protocol.membership.table import State
from peernode.protocol.queries import Skew
from peernode.protocol.replica.first_sync import OUT_OF_TOUCH
from peernode.protocol.types import node_text

from ..catalogue import CATALOGUE, FOR_TESTS
from ..version import VERSION
from .api import Api
from .members import live_names
from .names import name_of
from .params import Answer, NoParams
from .store import troubles
from .vacancies import vacancies

if TYPE_CHECKING:
    from ..client.answers import Clock, Health, Info, Status


def info(api: Api, _: NoParams, answer: Answer[Info]) -> None:
    protocol = [api.node.config.protocol_min, api.node.config.protocol_max]
    methods = CATALOGUE.keys() - (FOR_TESTS if api.runtime.faults is None else ())
    answer({"version": VERSION, "protocol": protocol, "methods": sorted(methods)})


def status(api: Api, _: NoParams, answer: Answer[Status]) -> None:
    node = api.node
    disk_bytes, used_bytes = api.runtime.store_bytes()
    states = Counter(member.state.value for member in node.members.values())
    states[State.ALIVE.value] += 1
    answer(
        {
            "name": node.config.name,
            "id": node_text(node.node_id),
            "cluster_id": api.runtime.keys.cluster_id.hex(),
            "version": VERSION,
            "protocol": node.config.protocol_max,
            "state": "leaving" if node.is_leaving else "isolated" if node.is_isolated else "alive",
            "address": node.record.address,
            "members": dict(states),
            "keys": node.content.keys,
            "digest": f"{node.content.digest:032x}",
            "markers": node.markers,
            "rolls": node.rolls,
            "written_anew": node.written_anew,
            "loop_lag_ms": round(api.runtime.lag_ms, 3),
            "run": node.identity.run,
            "uptime_ms": api.uptime_ms,
            "socket": api.socket,
            "data_dir": api.data_dir,
            "links": len(api.runtime.links),
            "received_bytes": api.runtime.traffic.received,
            "sent_bytes": api.runtime.traffic.sent,
            "clock": clock_view(api),
            "store": "full" if api.runtime.why_full() else "ok",
            "sync_ms": round(api.runtime.disk.sync_s * 1000, 3),
            "disk_bytes": disk_bytes,
            "used_bytes": used_bytes,
            "refused": {fault.value: count for fault, count in node.refused.items()},
            "refusing_seeds": api.runtime.refusing_seeds,
        }
    )


def clock_view(api: Api) -> Clock:
    """How the clock of this machine differs from the cluster's."""
    skew = api.node.skew
    return {
        "correction_ms": round(skew.correction_ms),
        "jump_ms": skew.jump_ms,
        "suspect": skew.is_suspect,
        "disputed": skew.is_disputed,
        "offsets_ms": {name_of(api, node): round(offset) for node, offset in skew.offsets_ms.items()},
        "held_back": sorted({name_of(api, node) for node in api.node.held_back}),
    }


def health(api: Api, _: NoParams, answer: Answer[Health]) -> None:
    reasons = reasons_for_concern(api)
    answer({"healthy": not reasons, "reasons": reasons})


def reasons_for_concern(api: Api) -> list[str]:
    """None where writes work in every keyspace, no member is stalled, suspect or dead, and all hold the same."""
    reasons = [
        f"{member.record.name} is {member.state}: {member.why}"
        for member in api.node.members.values()
        if member.state not in (State.ALIVE, State.LEFT)
    ]
    twice = sorted(name for name, count in live_names(api).items() if count > 1)
    reasons += [f"several members are named {name}: {RENAME}" for name in twice]
    if api.node.is_isolated:
        reasons.insert(0, ISOLATED)
    if (skew := api.node.skew).is_suspect:
        reasons.append(skew_text(api, skew))
    doubts = [OUT_OF_TOUCH] if api.node.awaits_first_sync else []
    doubts += filter(None, [api.node.why_no_origin])
    reasons += [f"{refusal.message}; {refusal.hint}" for refusal in (*doubts, *api.node.keyspaces_refused())]
    reasons += [f"{it.told}; {it.hint}" for it in vacancies(api)]
    differing = api.node.differing.items()
    reasons += [
        (MENDED if is_mended else DIFFERS).format(name=name_of(api, it)) for it, is_mended in differing
    ]
    if why := api.runtime.why_full():
        reasons.append(f"the store takes no writes, or small ones only: {why}")
    if api.runtime.disk.is_slow:
        reasons.append(
            f"the disk is slow: each write waits {api.runtime.disk.sync_s:.1f} s for it, in {api.data_dir}"
        )
    reasons += [f"{trouble}; when that is known: peernode health --seen" for trouble in troubles(api)]
    return reasons


def skew_text(api: Api, skew: Skew) -> str:
    if skew.jump_ms:
        return f"this machine's clock is off: it was set by {skew.jump_ms / 1000:+.1f} s while this node ran"
    if skew.is_disputed:
        others = sorted(
            (name_of(api, node), ms) for node, ms in skew.offsets_ms.items() if abs(ms) > SUSPECT_MS
        )
        offsets = ", ".join(f"{name} {ms / 1000:+.1f} s" for name, ms in others[:CLOCKS_NAMED_MAX])
        return f"clocks differ from this machine's ({offsets}), and no majority says which is right: compare `date`"
    return f"this machine's clock is off: the cluster's time differs by {skew.correction_ms / 1000:+.1f} s"


CLOCKS_NAMED_MAX = 5
RENAME = "restart all but one with their old folder: peernode run --name OTHER --data-dir FOLDER"
ISOLATED = (
    "this node is isolated, no other member answers: look at this machine's network; "
    "if the others have new addresses, name one: peernode join H:P"
)
DIFFERS = (
    "{name} and this node hold different entries, though neither lacks a write: they exchange what differs"
)
MENDED = (
    "{name} and this node held different entries until a moment ago; now both have the same. "
    "If that happens again, look at their disks"
)
