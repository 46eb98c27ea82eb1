"""doctor: every member examines itself (api/examination.py); what only shows beside the others is found here."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, TypedDict

from ..client import Client
from ..client.answers import Member
from ..client.errors import PeernodeError
from ..client.reports import Concern, Examination, ask_all, why_silent
from .common import Context, client_command
from .output import one_line

CHECKS = {
    "members": "all are alive",
    "ports": "each can dial each other one",
    "address": "each is where it says",
    "clock": "all agree",
    "versions": "all are the same",
    "key files": "in place, and private",
    "disk": "quick, and with room",
    "sync": "none holds something else",
    "keyspaces": "all can be used",
    "transactions": "none is stuck",
}
"""What is said where a check finds nothing."""
DEGRADED = 8

Examined = list[tuple[Member, Examination | None]]


class Finding(TypedDict):
    """`nodes`: those that have found it; its words are those of the first."""

    check: str
    level: Literal["problem", "warning"]
    nodes: list[str]
    text: str
    mend: str


@client_command("doctor")
def doctor(context: Context) -> int:
    """Have every member examine itself and its ways to the others, and say what mends each fault.

    Members, ports in both directions, addresses, clocks, versions, key files, disks, keyspaces, transactions.
    Exit 8 if there is a problem; warnings alone exit with 0.

    \b
    peernode doctor
    peernode doctor --json
    """
    with context.connect() as node:
        examined = examine(node)
    findings = findings_in(examined)
    is_well = all(it["level"] == "warning" for it in findings)
    names = [member["name"] for member, found in examined if found is not None]
    if context.output.is_json:
        context.output.document({"healthy": is_well, "examined": names, "findings": findings})
    else:
        print(*map(one_line, lines_of(findings, names, len(examined))), sep="\n")
    return 0 if is_well else DEGRADED


def examine(node: Client) -> Examined:
    """A node that waits for room on its disk can ask nobody, and still knows what is wrong with it."""
    try:
        return ask_all(node, "examination")
    except PeernodeError as error:
        if error.code != "storage_full":
            raise
    me, *others = node.members()
    full = [concern("disk", me["name"], it, "free space on its disk") for it in node.health()["reasons"]]
    return [(me, Examination(concerns=full, dials={}, is_here=True)), *((it, None) for it in others)]


def concern(check: str, about: str, text: str, mend: str, *, is_harmless: bool = False) -> Concern:
    return Concern(
        check=check, about=about, text=text, mend=mend, level="warning" if is_harmless else "problem"
    )


def findings_in(examined: Examined) -> list[Finding]:
    """Each once, however many have found it."""
    told = [([member["name"]], it) for member, found in examined if found for it in found["concerns"]]
    told += [*of_ports(examined), *(([], it) for it in (*of_silence(examined), *of_versions(examined)))]
    findings: dict[tuple[str, str], Finding] = {}
    for nodes, it in told:
        first = Finding(check=it["check"], level=it["level"], nodes=[], text=it["text"], mend=it["mend"])
        known = findings.setdefault((it["check"], it["about"]), first)["nodes"]
        known += [name for name in nodes if name not in known]
    return list(findings.values())


def of_ports(examined: Examined) -> Iterator[tuple[list[str], Concern]]:
    """With the nodes that have tried in vain. That a dead member cannot be dialled is no news."""
    for member, own in (it for it in examined if it[0]["state"] != "dead"):
        name, address = member["name"], member["address"]
        tried = {it["name"]: found["dials"].get(member["id"]) for it, found in examined if found}
        failed = {dialler: why for dialler, why in tried.items() if why}
        if not failed:
            continue
        why, port = next(iter(failed.values())), address.rpartition(":")[2]
        is_for_all = "" not in tried.values()
        if is_for_all and ((own and not own["is_here"]) or is_own_machine_only(member, examined)):
            text = f"{name} tells the others to dial {address}, and is not there for them: {why}"
            mend = f"restart {name} with --advertise HOST:{port}, naming an address at which they reach it"
            yield list(failed), concern("address", name, text, mend)
        else:
            back = [
                it
                for it in examined
                if own and it[0]["name"] in failed and own["dials"].get(it[0]["id"]) == ""
            ]
            other_way = "; the other way works" if len(back) == len(failed) else ""
            text = f"{name} cannot be dialled at {address}: {why}{other_way}"
            mend = f"let TCP to port {port} of {name} through, from {', '.join(failed)}: firewalls, routes"
            yield list(failed), concern("ports", name, text, mend)


def is_own_machine_only(member: Member, examined: Examined) -> bool:
    """Whether it names a loopback address, among members that do not."""

    def is_loopback(it: Member) -> bool:
        return it["address"].startswith(("127.", "[::1]", "localhost:"))

    return is_loopback(member) and not all(is_loopback(other) for other, _ in examined)


def of_silence(examined: Examined) -> Iterator[Concern]:
    for member in (member for member, found in examined if found is None and member["state"] == "alive"):
        mend = f"on the machine of {member['name']}: peernode health"
        yield concern("members", member["name"], why_silent(member), mend, is_harmless=True)


def of_versions(examined: Examined) -> Iterator[Concern]:
    names: dict[str, list[str]] = {}
    for member, _ in examined:
        names.setdefault(member["version"], []).append(member["name"])
    if len(names) > 1:
        text = "; ".join(f"{version} on {', '.join(some)}" for version, some in sorted(names.items()))
        mend = "upgrade the older ones, one after the other: what is new works when all have it"
        yield concern("versions", "", text, mend, is_harmless=True)


def lines_of(findings: list[Finding], examined: list[str], members: int) -> Iterator[str]:
    width = max(map(len, CHECKS))
    for check in dict.fromkeys((*CHECKS, *(it["check"] for it in findings))):
        found = [it for it in findings if it["check"] == check]
        if not found:
            yield f"ok       {check:<{width}}  {CHECKS[check]}"
        for it in found:
            who = f"on {', '.join(it['nodes'])}: " if it["nodes"] else ""
            yield f"{it['level'].upper():<7}  {check:<{width}}  {who}{it['text']}"
            if it["mend"]:
                yield f"{'':<7}  {'':<{width}}  -> {it['mend']}"
    yield f"examined: {', '.join(examined) or 'nobody'}" + (
        f" ({len(examined)} of {members})" * (len(examined) < members)
    )


COMMANDS = {"doctor": doctor}
