"""Decides what is wrong with each site, from its leaf's status report and those of the members' sync processes."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.features.leaves.link import KnownLeaf

from ...api.api import Api
from ...bridge_reports import COMMANDS, RECEIVES, WRITER_ROLES, Report, copy_problem, keeps
from ...text.leaves import AWAY, BEHIND, CLONED, OVER_SHARE, Leaf
from ..expected_bridges import EXPECTED_BRIDGES
from .phrases import is_member_trouble
from .problem_clock import Trouble
from .summary import TRANSFERRING, BridgeSummary, Summary
from .topic_grants import may_receive

BUSY_UNLISTED_S = 5.0
"""How long a sync process (bridge) may be busy without progress before that is listed as a problem."""


class Site(msgspec.Struct):
    """A leaf's row in `leaf.list`, with the leaf's record and status report from which the row is built.

    `server_troubles` are the problems that only a member can detect: commands that the leaf should run but does not,
    and problems of the members' copies of the leaf's databases.
    """

    leaf: KnownLeaf
    summary: Summary | None
    view: Leaf
    server_troubles: list[Trouble] = msgspec.field(default_factory=list)

    @property
    def bridges(self) -> Sequence[BridgeSummary]:
        return self.summary.bridges if self.summary else ()


class ExpectedCopy(NamedTuple):
    """A member's `sql keep --receive-only` copy of a database, which some site is expected to send.

    `name` is the name of the copy's file if the command receives many databases, and otherwise the name of the
    keyspace.
    """

    keyspace: str
    name: str
    report: Report


def site_troubles(api: Api, site: Site, differing: Collection[tuple[str, str, str]]) -> Iterator[Trouble]:
    """Yield the problems of a site, worst first.

    `differing` has the (keyspace, subdirectory, checksum) of each copy that differs from the members' directory.
    """
    view = site.view
    if not view["connected"]:
        yield Trouble(AWAY)
    if view["cloned"]:
        yield Trouble(CLONED)
    yield from (Trouble(problem) for problem in view["problems"] if not is_member_trouble(problem))
    for bridge in site.bridges:
        label = f"{bridge.command} {bridge.place}"
        if bridge.state in ("stopped", "stuck") and not any(
            f"`{label}`" in problem for problem in view["problems"]
        ):
            yield Trouble(f"{label}: {bridge.state}")
    for topic in site.summary.topics if site.summary else ():
        if not may_receive(api, site.leaf.client, topic):
            yield Trouble(f"reply {topic}: it gets no requests, because its user may not read that topic")
    yield from site.server_troubles
    if view["over_share"]:
        yield Trouble(OVER_SHARE)
    if view["truncated"]:
        yield Trouble("its summary is cut, and may omit problems; see `peernode health` there")
    elif view["healthy"] is False and not view["problems"]:
        yield Trouble("unhealthy; see `peernode health` there")
    if view["connected"] and not view["current"]:
        yield Trouble(BEHIND, BEHIND)
    if site.summary is None and view["connected"]:
        yield Trouble("it has sent no readable summary", "no summary")
    for bridge, shown in zip(site.bridges, view["bridges"], strict=True):
        label = f"{bridge.command} {bridge.place}"
        progress = f"{label} {bridge.total or bridge.subtotal}"
        if shown["equal"] is False or (bridge.state == "idle" and subdirectory_of(bridge) in differing):
            yield Trouble(f"{label}: differs", progress)
        elif bridge.state == "busy" and bridge.total != TRANSFERRING:
            upload = "" if bridge.total or bridge.subtotal else site.leaf.last_upload_ms
            yield Trouble(f"{label}: busy", f"{progress}{upload}", BUSY_UNLISTED_S)


def subdirectory_of(bridge: BridgeSummary) -> tuple[str, str, str]:
    return bridge.keyspace, bridge.subdirectory, bridge.subtotal


def mark_replaced(api: Api, sites: Sequence[Site]) -> None:
    """Set `replaced` in the row of each absent leaf whose place another leaf of its user has taken."""
    by_user = defaultdict[str, list[Site]](list)
    for site in sites:
        by_user[site.leaf.user].append(site)
    for user, group in by_user.items():
        absent = [site for site in group if not site.leaf.is_connected]
        if absent and len(group) > 1:
            rows = api.node.users.effective_additions(user).values()
            enrolled_ms = {row.credential.id: row.author.at_ms for row in rows if row.credential}
            successors = defaultdict[tuple[str, str], list[Site]](list)
            for site in group:
                for mark in _marks(site):
                    successors[mark].append(site)
            for old in absent:
                old.view["replaced"] = any(
                    _replaces(new, old, enrolled_ms) for mark in _marks(old) for new in successors[mark]
                )


def _marks(site: Site) -> list[tuple[str, str]]:
    """Return the traits by which a leaf's replacement is recognized: its name, and the keyspaces that it sends.

    A leaf that has sent no status report has its user's name.
    """
    name = site.summary.name if site.summary else site.leaf.user
    return [("name", name), *(("sends", summary.keyspace) for summary in _senders(site))]


def _replaces(new: Site, old: Site, enrolled_ms: Mapping[bytes, int]) -> bool:
    """Return whether the leaf `new` runs on a machine that has replaced the machine of the absent leaf `old`.

    `new` must be connected, or have been in contact later than `old`. It is then the replacement if it sends all
    databases that `old` sent. It also is if it has the same name, sends no other databases, and was enrolled after
    the last contact with `old`.

    A replaced machine that comes back also tries to send, and is refused. So if `new` was enrolled before `old`, its
    `sql keep --send-only` counts only in the state "idle". The rule about names is not applied if the member of `old`
    has stopped without recording the last contact, because that time is then unreliable.
    """
    old_sent, old_ms = {summary.keyspace for summary in _senders(old)}, old.leaf.last_contact_ms
    if not (new.leaf.is_connected or new.leaf.last_contact_ms > old_ms):
        return False
    new_ms = enrolled_ms.get(new.leaf.client, 0)
    running = ("idle", "busy", "stuck") if new_ms >= enrolled_ms.get(old.leaf.client, 0) else ("idle",)
    if old_sent and old_sent <= {summary.keyspace for summary in _senders(new) if summary.state in running}:
        return True
    is_alike = (
        _marks(new)[0] == _marks(old)[0] and {summary.keyspace for summary in _senders(new)} <= old_sent
    )
    return is_alike and new_ms > old_ms and not old.leaf.is_orphaned


def _senders(site: Site) -> list[BridgeSummary]:
    """Return a leaf's `sql keep --send-only` processes, from its status report.

    The report usually gives no role for a running `sql keep`. A receiver is then recognized by having a checksum.
    """
    keepers = (bridge for bridge in site.bridges if bridge.command == COMMANDS["keep"])
    return [
        summary for summary in keepers if (summary.role != RECEIVES if summary.role else not summary.total)
    ]


def expected_copies(api: Api, reports: Sequence[tuple[str, Report]]) -> list[ExpectedCopy]:
    """Return the members' `sql keep --receive-only` copies that no member sends, and that a leaf must therefore send.

    That includes the copies of a command that has stopped on this node.
    """
    keepers = [report for kind, report in reports if kind == "keep"]
    receivers = [keeper for keeper in keepers if keeper["role"] == RECEIVES]
    receivers += (
        {
            "keyspace": identity.keyspace,
            "collects": identity.keyspace.endswith("*"),
            "node": api.node.config.name,
        }
        for identity in EXPECTED_BRIDGES.get(api).stopped()
        if (identity.kind, identity.role) == ("keep", RECEIVES)
    )
    if not receivers:
        return []
    sent = {keeper["keyspace"] for keeper in keepers if keeper["role"] in WRITER_ROLES}
    names = {keyspace.name for keyspace in api.node.keyspaces()} - sent
    copies = list[ExpectedCopy]()
    for report in receivers:
        pattern, collects = report["keyspace"], report.get("collects")
        kept = sorted(name for name in names if keeps(report, name)) if collects else names & {pattern}
        copies += (
            ExpectedCopy(keyspace, keyspace[len(pattern) - 1 :] if collects else keyspace, report)
            for keyspace in kept
        )
    return copies


def assign_copies(
    api: Api, sites: Sequence[Site], copies: Sequence[ExpectedCopy]
) -> dict[str, list[Trouble]]:
    """Add the problems of each member's copy of a database to the site that should send it.

    Returns the problems for which there is no such site, by the name that the site would have.
    """
    users = api.node.users
    senders = dict[str, Site]()
    by_user = dict[str, Site]()
    for site in sorted(
        (site for site in sites if not site.view["replaced"]), key=lambda site: site.leaf.is_connected
    ):
        by_user[site.leaf.user] = site
        for keyspace in (summary.keyspace for summary in _senders(site)):
            user = users.owner_of(site.leaf.client)
            if user and user.rights.allows(Permission(Level.WRITE, Scope.KEYS, keyspace)):
                senders[keyspace] = site
    writers = _writers(api) if any(copy.keyspace not in senders for copy in copies) else {}
    unassigned = defaultdict[str, list[Trouble]](list)
    for keyspace, name, report in copies:
        troubles, owner = [], senders.get(keyspace)
        if owner is None:
            candidates = writers.get(keyspace, ())
            name = candidates[0] if len(candidates) == 1 and not users.user(name) else name
            owner = by_user.get(name)
            why = "no leaf reports one" if candidates else "no user may write that keyspace"
            troubles.append(Trouble(f"the copy of {keyspace} on {report['node']} has no sender: {why}"))
        if problem := copy_problem(report, keyspace):
            troubles.append(Trouble(f"the copy of {keyspace} on {report['node']}: {problem}"))
        (owner.server_troubles if owner else unassigned[name]).extend(troubles)
    return unassigned


def _writers(api: Api) -> dict[str, list[str]]:
    """Return the names of the users who have a grant to write a whole keyspace, by keyspace."""
    writers = defaultdict[str, list[str]](list)
    for user in api.node.users.users():
        grants = (
            permission
            for permission in user.rights.grants
            if permission.scope is Scope.KEYS and permission.level >= Level.WRITE
        )
        for keyspace in {permission.keyspace for permission in grants if not permission.prefix}:
            writers[keyspace].append(user.name)
    return writers
