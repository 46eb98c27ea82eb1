"""Finds the `files` commands that a leaf has given up, and the members' commands on which leaves depend."""

from collections.abc import Sequence

from peernode.protocol.access.rights import Level, Scope

from ...api.api import Api
from ...bridge_reports import RECEIVES, keeps
from ..expected_bridges import BridgeIdentity
from .problem_clock import Trouble
from .site_problems import Site
from .summary import bridge_reports

MISSING = "it runs no `files` for the keyspace {}; start one there, or remove its user's grant"


def note_missing_services(api: Api, sites: Sequence[Site]) -> None:
    """Add a problem to each leaf that has run `files` for a granted keyspace, if no leaf of its user does now."""
    current = [(site, site.summary) for site in sites if site.summary and not site.view["replaced"]]
    listed = ((site.leaf.user, bridge) for site, summary in current for bridge in summary.bridges)
    synced = {(user, bridge.keyspace) for user, bridge in listed if bridge.command == "files"}
    for site, summary in current:
        if site.leaf.is_connected and not summary.is_cut and (user := api.node.users.user(site.leaf.user)):
            granted = {grant.keyspace for grant in user.rights.grants if grant.scope is Scope.KEYS}
            missing = (name for name in summary.directories if (site.leaf.user, name) not in synced)
            site.server_troubles += (Trouble(MISSING.format(name)) for name in missing if name in granted)


def is_needed_by_leaves(api: Api, bridge: BridgeIdentity) -> bool:
    """Whether a leaf depends on a member's `files` or `sql` command, and no other command does its job.

    A leaf depends on it if it may read what the command sends, or write what the command receives.
    """
    if bridge.kind == "reply":
        return False
    receives = bridge.role == RECEIVES
    for kind, report in bridge_reports(api):
        is_other = (report["node"], report["place"]) != (api.node.config.name, bridge.place)
        only_receives = bool(report.get("receive_only")) or report.get("role") == RECEIVES
        # Unlike `sql keep`, a `files` or `sql sync` that sends also receives.
        has_role = only_receives == receives or (receives and kind != "keep")
        if is_other and kind == bridge.kind and has_role and keeps(report, bridge.keyspace):
            return False
    level, pattern = Level.WRITE if receives else Level.READ, bridge.keyspace
    users = filter(None, map(api.node.users.user, {leaf.user for leaf in api.node.known_leaves(api.now())}))
    return any(
        grant.keyspace.startswith(pattern[:-1]) if pattern.endswith("*") else grant.keyspace == pattern
        for user in users
        for grant in user.rights.grants
        if grant.scope is Scope.KEYS and grant.level >= level
    )
