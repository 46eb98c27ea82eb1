"""Infers from the grants of the leaves' users which commands should be running on the leaves and on the members.

If a command was never installed, a grant is the only sign that it is missing. A grant for the keyspace of a
synchronized directory implies a `files` command, because nothing else uses those keys.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.access.rows import CredentialKind

from ...api.api import Api
from ...bridge_reports import RECEIVES, Report, keeps
from ..expected_bridges import EXPECTED_BRIDGES, BridgeIdentity
from .problem_clock import Trouble
from .site_problems import Site
from .summary import Summary, bridge_reports

REMEDY = "start one there, or remove its user's grant"


def note_missing_services(api: Api, sites: Sequence[Site], reports: Sequence[tuple[str, Report]]) -> None:
    """Add a problem to each connected leaf whose user has a grant for a `files` command that is missing.

    It is missing if none of that user's leaves reports it.
    """
    directories = {report["keyspace"] for kind, report in reports if kind == "files"}
    expected, leaf_ids = EXPECTED_BRIDGES.get(api), {site.leaf.client for site in sites}
    directories |= {
        identity.keyspace
        for identity in expected.stopped()
        if identity.kind == "files" and expected.has_ever_started(identity)
    }
    by_user = defaultdict[str, list[Site]](list)
    for site in sites:
        if not site.view["replaced"]:
            by_user[site.leaf.user].append(site)
    for name, group in by_user.items():
        summaries = [site.summary for site in group if site.summary]
        if (
            summaries
            and not any(summary.is_cut for summary in summaries)
            and (user := api.node.users.user(name))
        ):
            missing = sorted(set(_missing(user.rights.grants, summaries, directories)))
            if not missing or _has_other_logins(api, name, leaf_ids):
                continue
            for site in (site for site in group if site.leaf.is_connected):
                site.server_troubles += (Trouble(f"it runs no {what}; {REMEDY}") for what in missing)


def _has_other_logins(api: Api, user: str, leaf_ids: Collection[bytes]) -> bool:
    """Return whether a user has a password or a remote client, for which its grants may be meant."""
    credentials = (row.credential for row in api.node.users.effective_additions(user).values())
    return any(
        credential and credential.kind is not CredentialKind.TICKET and credential.id not in leaf_ids
        for credential in credentials
    )


def _missing(
    grants: Collection[Permission], summaries: Sequence[Summary], directories: set[str]
) -> Iterator[str]:
    unsynced = directories - {
        bridge.keyspace for leaf in summaries for bridge in leaf.bridges if bridge.command == "files"
    }
    for grant in grants:
        if grant.scope is Scope.KEYS and grant.keyspace in unsynced:
            yield f"`files` for the keyspace {grant.keyspace}"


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
