"""The `doctor` command.

Every member runs its own checks (admin/diagnostics/doctor_checks.py). This module merges their reports, and adds the
findings that appear only when the reports of several members are compared.
"""

from collections.abc import Iterator
from typing import Literal, NamedTuple, TypedDict

from peernode.protocol.membership.aliases import host_of, is_private

from ...client import Client
from ...client.diagnostic_reports import collect_reports, missing_report_reason
from ...client.errors import PeernodeError
from ...net.advertise_hint import private_address_hint
from ...responses import Member, NodeFinding, ProbeReport
from ..global_options import Context, client_command
from ..output import EXIT_DEGRADED, one_line
from ..topology import MemberReports, Topology, TopologyView, describe, make_finding

CHECKS = {
    "members": "all members are alive",
    "ports": "the members that responded accept connections from each other",
    "network": "no examined link is slow or loses packets",
    "address": "the examined members advertise correct addresses",
    "clock": "the examined members' clocks agree",
    "versions": "the members that have not left run the same version",
    "key files": "the examined members' key files exist and are private",
    "disk": "the examined disks are fast enough and have free space",
    "sync": "the examined replicas are equal or catching up",
    "keyspaces": "all keyspaces are available",
    "transactions": "no transaction is stuck on the examined members",
    "clients": "the examined members can accept more clients",
    "bridges": "no examined `files` or `sql` command is stuck",
}
"""For each check, the message that is printed if the check passes. Only members that respond are examined."""
PORTS_WITH_NAT = "the members that responded and are not behind NAT accept connections"
LEAF_CHECKS = {
    "members": "this leaf is connected to a member; run `doctor` there to test the cluster",
    "key files": "this leaf's key files exist and are private",
    "disk": "this leaf's disk is fast enough and has free space",
    "sync": "this leaf has received its grants' keys, and no upload was refused",
    "keyspaces": "all grants are replicated",
    "clients": "this leaf can accept more clients",
    "bridges": CHECKS["bridges"],
}
"""The checks that `doctor` runs on a leaf instead of `CHECKS`, because a leaf can test only itself."""


class Finding(TypedDict):
    """A problem or warning in the output of `doctor`.

    `nodes` lists the members that reported the finding themselves. `text` and `mend` (the remedy) come from the
    first of these reports.
    """

    check: str
    level: Literal["problem", "warning"]
    nodes: list[str]
    text: str
    mend: str


@client_command("doctor")
def doctor(context: Context) -> int:
    """Test every member, and print each problem with a remedy.

    Each member tests itself and its connections to the others. The checks cover member states, ports in both
    directions, network quality, advertised addresses, clocks, versions, key files, disks, replication, keyspaces,
    transactions, client connections, and running `files` and `sql` commands. If members are behind NAT, it also names
    them and their relays.

    The exit code is 8 if there is a problem, and otherwise 0, even with warnings.

    \b
    peernode doctor
    peernode doctor --json
    """
    with context.connect() as node:
        reports, is_leaf = probe_members(node), "leaf" in node.status()
    findings, topology = merge_findings(reports), Topology(reports).view()
    is_healthy = all(finding["level"] == "warning" for finding in findings)
    names = [member["name"] for member, report in reports if report is not None]
    if context.output.is_json:
        context.output.document(
            {"healthy": is_healthy, "examined": names, "findings": findings, "topology": topology}
        )
    else:
        hint = private_address_hint(reports[0][0]["address"]) if len(reports) == 1 and not is_leaf else ""
        lines = format_findings(
            findings, names, len(reports), topology, hint, LEAF_CHECKS if is_leaf else CHECKS
        )
        print(*map(one_line, lines), sep="\n")
    return 0 if is_healthy else EXIT_DEGRADED


def probe_members(node: Client) -> MemberReports:
    """Return each member with its diagnostic report, or with None if it did not respond.

    A node whose disk is full cannot query other members. In that case, the only report is built from that node's
    own health check.
    """
    try:
        return collect_reports(node, "examination")
    except PeernodeError as error:
        if error.code != "storage_full":
            raise
    local, *others = node.members()
    disk_findings = [
        make_finding("disk", local["name"], reason, "free some disk space")
        for reason in node.health()["reasons"]
    ]
    report = ProbeReport(
        concerns=disk_findings,
        dials={},
        dial_failures={},
        aliases={},
        is_here=True,
        hosts=[],
        relays={},
        no_relay=False,
    )
    return [(local, report), *((member, None) for member in others)]


def merge_findings(reports: MemberReports) -> list[Finding]:
    """Return all findings from the members' reports, merging those with the same check and subject."""
    topology = Topology(reports)
    reported = [
        finding
        for member, report in reports
        if report
        for finding in reported_findings(member, report, reports, topology.sites)
    ]
    reported += [
        ([], finding)
        for finding in (
            *topology.findings(),
            *port_findings(reports, topology.sites),
            *alias_findings(reports),
            *unresponsive_findings(reports),
            *version_findings(reports),
        )
    ]
    findings: dict[tuple[str, str], Finding] = {}
    for nodes, finding in reported:
        first = Finding(
            check=finding["check"],
            level=finding["level"],
            nodes=[],
            text=finding["text"],
            mend=finding["mend"],
        )
        reporters = findings.setdefault((finding["check"], finding["about"]), first)["nodes"]
        reporters += [name for name in nodes if name not in reporters]
    return list(findings.values())


def reported_findings(
    member: Member, report: ProbeReport, reports: MemberReports, sites: set[str]
) -> Iterator[tuple[list[str], NodeFinding]]:
    """Yield the findings in one member's report, each with the names of the nodes to attribute it to.

    If the member reports a peer as down although that peer responded to `doctor`, the network path between the two
    is broken. A finding about the pair is then yielded instead, unless `Topology` reports it.
    """
    responders = {other["name"]: other["id"] for other, other_report in reports if other_report is not None}
    for finding in report["concerns"]:
        if finding["check"] == "members" and finding["about"] in responders:
            if sites & {member["id"], responders[finding["about"]]}:
                continue
            pair = " and ".join(sorted((member["name"], finding["about"])))
            remedy = (
                "both nodes are running; fix any `ports`, "
                "`network` or `address` problem below, or wait for them to reconnect"
            )
            yield [], make_finding("members", pair, f"{pair} cannot communicate with each other", remedy)
        else:
            yield [member["name"]], finding


def port_findings(reports: MemberReports, sites: set[str]) -> Iterator[NodeFinding]:
    """Yield a finding for each member that other members failed to connect to.

    A failure is ignored if it is already explained: the member is dead or behind NAT, the two have a relay, or
    either end has a slow or lossy network path. A member behind NAT should still advertise an address of its own.
    """
    concerns = (concern for _, report in reports if report for concern in report["concerns"])
    slow = {concern["about"] for concern in concerns if concern["check"] == "network"}
    for member, own_report in reports:
        if member["state"] == "dead" or member["name"] in slow:
            continue
        if (dials := failed_dials(member, own_report, reports, slow)) is None:
            continue
        is_elsewhere = own_report and not own_report["is_here"]
        if not dials.has_connected and (is_elsewhere or has_stray_loopback(member, reports)):
            yield wrong_address_finding(member, own_report, dials.reason)
        elif member["id"] in sites or dials.are_relayed:
            continue
        elif dials.has_connected and not dials.may_be_busy and is_mapped(member, own_report):
            yield mapping_finding(member, own_report, dials.reason)
        elif dials.are_handshakes:
            yield handshake_finding(member, dials.reason, may_be_busy=dials.may_be_busy)
        else:
            yield firewall_finding(member, own_report, dials.reason)


class FailedDials(NamedTuple):
    """What the other members report about their failures to connect to one member."""

    reason: str
    """The first error, and the names of the members that failed."""
    has_connected: bool
    """Whether some member has reached it at its address."""
    are_relayed: bool
    """Whether each member that failed has a relay to it."""
    are_handshakes: bool
    """Whether every failure of a known kind came after the TCP connection was accepted."""
    may_be_busy: bool
    """Whether the member works, and was only too slow to finish the handshakes."""


def failed_dials(
    member: Member, own_report: ProbeReport | None, reports: MemberReports, slow: set[str]
) -> FailedDials | None:
    """Summarize the failed dials of `member`, apart from those by `slow` members. Return None if there are none."""
    answers = [(dialler["name"], report) for dialler, report in reports if report]
    errors = {name: report["dials"].get(member["id"]) for name, report in answers}
    failed = {name: error for name, error in errors.items() if error and name not in slow}
    if not failed:
        return None
    kinds = {report["dial_failures"].get(member["id"]) for name, report in answers if name in failed} - {None}
    relayed = {name for name, report in answers if member["id"] in report["relays"]}
    is_working = own_report is not None and member["state"] == "alive"
    return FailedDials(
        reason=f"{next(iter(failed.values()))} (tried by {', '.join(failed)})",
        has_connected="" in errors.values() or (is_working and "handshake_timeout" in kinds),
        are_relayed=failed.keys() <= relayed,
        are_handshakes=kinds <= {"handshake_timeout", "handshake_failed"},
        may_be_busy=is_working and kinds == {"handshake_timeout"},
    )


def wrong_address_finding(member: Member, own_report: ProbeReport | None, reason: str) -> NodeFinding:
    """Return the finding for a member that advertises an address at which no other member can reach it."""
    name, address = member["name"], member["address"]
    hosts = own_report["hosts"] if own_report else []
    hosts_text = f", but the addresses of its machine are {', '.join(hosts)}" if hosts else ""
    remedy = (
        f"restart {name} with --advertise {next(iter(hosts), 'HOST')}:{address.rpartition(':')[2]}, "
        "or set `advertise` in its configuration file"
    )
    text = f"{name} advertises the unreachable address {address}{hosts_text}: {reason}"
    return make_finding("address", name, text, remedy)


def firewall_finding(member: Member, own_report: ProbeReport | None, reason: str) -> NodeFinding:
    """Return the finding for a member whose address seems right, but whose port accepts no connection."""
    name, address = member["name"], member["address"]
    advice = (
        "the node is running, so check its firewall"
        if own_report
        else "if its machine is up, check each firewall on the route"
    )
    port = address.rpartition(":")[2]
    remedy = f"allow incoming TCP connections to port {port} of {name}; {advice} (nft list ruleset)"
    return make_finding("ports", name, f"cannot connect to {name} at {address}: {reason}", remedy)


def is_mapped(member: Member, own_report: ProbeReport | None) -> bool:
    """Return whether a running member is reached at an address that its machine does not have, as behind NAT."""
    return own_report is not None and (not own_report["is_here"] or bool(member["aliases"]))


def mapping_finding(member: Member, own_report: ProbeReport | None, reason: str) -> NodeFinding:
    """Return the warning for a member whose mapped address works from some networks only.

    Members that cannot link at all are reported by the `members` check.
    """
    name, address = member["name"], member["address"]
    if own_report is not None and own_report["is_here"]:
        remedy = f"restart {name} with --advertise {member['aliases'][0]}"
    else:
        remedy = (
            f"if they share a router with {name}, it lacks NAT loopback (hairpinning): "
            f"give them the private address of {name} with --seed"
        )
    text = f"only some members can connect to {name} at {address}: {reason}"
    return make_finding("address", name, text, remedy, is_warning=True)


def alias_findings(reports: MemberReports) -> Iterator[NodeFinding]:
    """Yield a warning for each member that advertises a private address, and that others reach at a public one."""
    for member, _ in reports:
        name, address = member["name"], member["address"]
        aliases = {
            dialler["name"]: alias
            for dialler, report in reports
            if report and (alias := report["aliases"].get(member["id"]))
            if is_private(host_of(address)) and not is_private(host_of(alias))
        }
        if aliases:
            alias = next(iter(aliases.values()))
            text = f"{name} advertises {address}, but is reached at {alias} by {', '.join(aliases)}"
            remedy = (
                f"so that every member learns the address that works, restart {name} with --advertise {alias}"
            )
            yield make_finding("address", name, text, remedy, is_warning=True)


def handshake_finding(member: Member, reason: str, *, may_be_busy: bool) -> NodeFinding:
    """Return the finding for a member that accepted a probe's connection but did not finish the handshake.

    A probe waits much less than a real connection does, so a timeout is only a warning if the member is alive and
    has sent its report. Members that cannot link at all are reported by the `members` check.
    """
    name, address = member["name"], member["address"]
    ping = f"ping -M do -s 1472 {address.rpartition(':')[0].strip('[]')}"
    if may_be_busy:
        text = f"{name} is alive, but did not answer a new connection at {address} in time: {reason}"
        remedy = (
            f"one of the machines may be busy; if this persists while they are idle, check the MTU ({ping})"
        )
    else:
        text = f"{name} accepts connections at {address}, but does not respond: {reason}"
        remedy = (
            f"if {name} responds to commands on its own machine, "
            f"the network is dropping large packets; check the MTU ({ping})"
        )
    return make_finding("ports", name, text, remedy, is_warning=may_be_busy)


def has_stray_loopback(member: Member, reports: MemberReports) -> bool:
    """Return whether `member` advertises a loopback address while some other member does not."""

    def is_loopback(candidate: Member) -> bool:
        return candidate["address"].startswith(("127.", "[::1]", "localhost:"))

    return is_loopback(member) and not all(is_loopback(other) for other, _ in reports)


def unresponsive_findings(reports: MemberReports) -> Iterator[NodeFinding]:
    for member in (member for member, report in reports if report is None and member["state"] == "alive"):
        remedy = f"run `peernode health` on the machine of {member['name']}"
        yield make_finding("members", member["name"], missing_report_reason(member), remedy, is_warning=True)


def version_findings(reports: MemberReports) -> Iterator[NodeFinding]:
    names: dict[str, list[str]] = {}
    for member, _ in reports:
        names.setdefault(member["version"], []).append(member["name"])
    if len(names) > 1:
        text = "; ".join(f"{version} on {', '.join(members)}" for version, members in sorted(names.items()))
        remedy = "upgrade the older members one at a time; new features work once all members support them"
        yield make_finding("versions", "", text, remedy, is_warning=True)


def format_findings(
    findings: list[Finding],
    examined: list[str],
    member_count: int,
    topology: TopologyView,
    address_hint: str = "",
    checks: dict[str, str] = CHECKS,
) -> Iterator[str]:
    width = max(map(len, CHECKS))
    passed = checks | {"ports": PORTS_WITH_NAT} if topology["behind_nat"] else checks
    for check in dict.fromkeys((*checks, *(finding["check"] for finding in findings))):
        matching = [finding for finding in findings if finding["check"] == check]
        if not matching:
            yield f"ok       {check:<{width}}  {passed[check]}"
        for finding in matching:
            prefix = f"on {', '.join(finding['nodes'])}: " if finding["nodes"] else ""
            yield f"{finding['level'].upper():<7}  {check:<{width}}  {prefix}{finding['text']}"
            if finding["mend"]:
                yield f"{'':<7}  {'':<{width}}  -> {finding['mend']}"
    if topology["behind_nat"]:
        yield f"note     {'topology':<{width}}  {describe(topology)}"
    if address_hint:
        yield f"note     {'address':<{width}}  {address_hint}"
    problems = sum(finding["level"] == "problem" for finding in findings)
    fraction = f" ({len(examined)} of {member_count})" if len(examined) < member_count else ""
    yield f"problems: {problems}, warnings: {len(findings) - problems}; examined: {', '.join(examined)}{fraction}"


COMMANDS = {"doctor": doctor}
