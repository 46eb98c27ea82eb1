"""Describes users and their changes for responses and for the audit log. No view contains a hash."""

from itertools import islice
from typing import NotRequired, TypedDict

from peernode.protocol.access.directory import User
from peernode.protocol.access.rights import Permission
from peernode.protocol.access.rows import KEY_PREFIX, AccessRow, UserCredential
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.types import NodeId

from ...api.access.control import ACCESS, credential_text
from ...api.api import Api


class Provenance(TypedDict):
    """`from_revoked` is present if a member that is now revoked made the change, or added a part of the user."""

    from_revoked: NotRequired[bool]


class GrantView(Provenance):
    """A grant. `text` holds its arguments for `peernode user grant NAME`."""

    level: str
    scope: str
    keyspace: str | None
    prefix: bytes
    text: str


class CredentialView(Provenance):
    """A password, ticket or client. `ticket` is the id of the ticket that a client has redeemed."""

    id: str
    kind: str
    expires_ms: int | None
    expired: bool
    ticket: str | None


class UserView(Provenance):
    """A user. `added_on` is present if several nodes added the name, each without knowing of the others."""

    name: str
    grants: list[GrantView]
    credentials: list[CredentialView]
    added_on: NotRequired[list[str]]


class UserChangeView(Provenance):
    """An access row. `change` is add, remove, grant, ungrant, revoke, or the kind of a new credential."""

    at_ms: int
    node: str
    uid: int
    user: str
    change: str
    grant: GrantView | None
    credential: str | None


def grant_view(grant: Permission) -> GrantView:
    return {
        "level": grant.level.text,
        "scope": grant.scope.value,
        "keyspace": grant.keyspace or None,
        "prefix": grant.prefix,
        "text": grant.arguments(),
    }


def user_view(api: Api, user: User) -> UserView:
    time_ms, directory = api.node.time_ms(api.now()), api.node.users
    credentials = sorted(user.credentials.values(), key=lambda credential: (credential.kind, credential.id))
    rows = directory.effective_additions(user.name).items()
    marked = {
        row.credential.id if row.credential else row.grant
        for row_id, row in rows
        if is_from_revoked(api, row_id, row)
        and not (row.credential and row.credential.ticket in directory.revoked)
    }
    view: UserView = {
        "name": user.name,
        "grants": [
            _marked(grant_view(permission), permission in marked) for permission in sorted(user.rights.grants)
        ],
        "credentials": [
            _marked(_credential_view(credential, time_ms), credential.id in marked)
            for credential in credentials
            if credential.ticket not in directory.revoked
        ],
    }
    if len(creators := directory.creators_of(user.name)) > 1:
        view["added_on"] = creators
    return _marked(view, bool(marked))


def change_view(api: Api, row_id: bytes, row: AccessRow) -> UserChangeView:
    view: UserChangeView = {
        "at_ms": row.author.at_ms,
        "node": row.author.node,
        "uid": row.author.uid,
        "user": row.user,
        "change": _change_name(row),
        "grant": grant_view(row.grant) if row.grant else None,
        "credential": credential_text(row.credential) if row.credential else None,
    }
    return _marked(view, is_from_revoked(api, row_id, row))


def is_from_revoked(api: Api, row_id: bytes, row: AccessRow) -> bool:
    """Return whether a member that is now revoked wrote a row, at any time.

    The entry's origin does not suffice, because other nodes may rewrite an entry. The author's name is the last
    resort, because a legitimate member can take it over.
    """
    node, bans = api.node, api.node.bans
    if not node.revocation_count:
        return False
    entry = api.store.queries.newest(SYSTEM_KEYSPACE, KEY_PREFIX + row_id)
    if entry is not None and bans.is_banned(entry.node):
        return True
    if row.author.node_id:
        return bans.is_banned(NodeId(row.author.node_id))
    is_rewritten = entry is None or node.label_of(entry.node) != row.author.node
    return is_rewritten and row.author.node in bans.banned_names()


def _marked[View: Provenance](view: View, is_marked: bool) -> View:
    if is_marked:
        view["from_revoked"] = True
    return view


def log_changes(api: Api) -> None:
    """Write `audit.changed` for each access row that this node stores from now on, whichever member wrote it."""
    rows = api.node.users.rows
    logged_count = len(rows)

    def after_turn() -> None:
        nonlocal logged_count
        if len(rows) != logged_count:
            newest_first = list(islice(reversed(rows.values()), len(rows) - logged_count))
            logged_count = len(rows)
            for row in reversed(newest_first):
                _log_change(api, row)

    api.runtime.after_turn.append(after_turn)


def _log_change(api: Api, row: AccessRow) -> None:
    subject = {"credential": credential_text(row.credential)} if row.credential else {}
    if row.grant is not None:
        subject["grant"] = ACCESS.get(api).redact(row.grant).arguments()
    by, uid = row.author.node, str(row.author.uid)
    api.runtime.log.audit("audit.changed", user=row.user, change=_change_name(row), **subject, by=by, uid=uid)


def _change_name(row: AccessRow) -> str:
    if row.credential is not None:
        return "revoke" if row.is_removal else row.credential.kind.value
    if row.grant is not None:
        return "ungrant" if row.is_removal else "grant"
    return "remove" if row.is_removal else "add"


def _credential_view(credential: UserCredential, time_ms: int) -> CredentialView:
    return {
        "id": credential_text(credential),
        "kind": credential.kind.value,
        "expires_ms": credential.expires_ms or None,
        "expired": credential.is_expired(time_ms),
        "ticket": credential.ticket.hex() or None,
    }
