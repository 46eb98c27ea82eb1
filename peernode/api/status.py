"""node.status, node.health: what a node is and does, and whether all is well."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from peernode.protocol.commit.transaction import majority
from peernode.protocol.membership.table import State
from peernode.protocol.queries import Skew
from peernode.protocol.replica.first_sync import OUT_OF_TOUCH
from peernode.protocol.types import node_text

from ..version import VERSION
from .api import Api
from .members import live_names
from .names import name_of
from .params import Answer, NoParams
from .store import troubles

if TYPE_CHECKING:
    from ..client.answers import Clock, Health, Status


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
            "loop_lag_ms": round(api.runtime.lag_ms, 3),
            "run": node.identity.run,
            "uptime_ms": api.uptime_ms,
            "socket": api.socket,
            "data_dir": api.data_dir,
            "links": len(api.runtime.links),
            "received_bytes": api.runtime.traffic.received,
            "sent_bytes": api.runtime.traffic.sent,
            "clock": clock_view(api),
            "store": "full" if node.store_failed else "ok",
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
        "offsets_ms": {name_of(api, node): round(offset) for node, offset in skew.offsets_ms.items()},
        "held_back": sorted({name_of(api, node) for node in api.node.held_back}),
    }


def health(api: Api, _: NoParams, answer: Answer[Health]) -> None:
    """Healthy means: writes work in every keyspace, no member is stalled, suspect or dead, and all hold the same."""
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
        reasons.append(f"this machine's clock is off: {skew_text(skew)}")
    doubts = [OUT_OF_TOUCH] if api.node.awaits_first_sync else []
    doubts += filter(None, [api.node.why_no_origin])
    reasons += [f"{refusal.message}; {refusal.hint}" for refusal in (*doubts, *api.node.keyspaces_refused())]
    reasons += vacancies(api)
    differing = api.node.differing.items()
    reasons += [
        (MENDED if is_mended else DIFFERS).format(name=name_of(api, it)) for it, is_mended in differing
    ]
    if api.node.store_failed:
        reasons.append(f"the store takes no writes: {api.node.store_failed}")
    reasons += [f"{trouble}; when that is known: peernode health --seen" for trouble in troubles(api)]
    answer({"healthy": not reasons, "reasons": reasons})


def skew_text(skew: Skew) -> str:
    if skew.jump_ms:
        return f"it was set by {skew.jump_ms / 1000:+.1f} s while this node ran"
    return f"the cluster's time differs by {skew.correction_ms / 1000:+.1f} s"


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


def vacancies(api: Api) -> list[str]:
    """Coordinated keyspaces with voters that cannot vote any more: they are no members, or have another store.

    The remaining voters decide, until one of them fails, too. Nothing else warns of that.
    """
    members, me = api.node.members, api.node.node_id
    found: list[str] = []
    for keyspace in api.node.keyspaces():
        voters = api.node.voters(keyspace.id)
        gone = [
            name_of(api, voter.node)
            for voter in voters
            if api.node.store_of(voter.node) not in (None, voter.store)
            or (voter.node != me and (voter.node not in members or members[voter.node].state is State.LEFT))
        ]
        if gone:
            here = [voter for voter in voters if api.node.store_of(voter.node) == voter.store]
            alive = [it for it in here if it.node not in members or members[it.node].state is State.ALIVE]
            hint = NAMED_AGAIN if len(alive) >= majority(len(voters)) else MAJORITY_GONE
            told = f"{' and '.join(gone)} cannot vote on the keyspace {keyspace.name}"
            found.append(f"{told}; {hint.format(name=keyspace.name)}")
    return found


NAMED_AGAIN = (
    "with its new store a member is named again in a moment; "
    "if it stays away, name others: peernode keyspace voters {name} A,B,C"
)
MAJORITY_GONE = (
    "start the others: a majority of the voters names it again. If there is none any more, and this folder was only "
    "moved: peernode keyspace vouch; if it is lost or an old copy: peernode keyspace voters {name} A,B,C --force"
)
