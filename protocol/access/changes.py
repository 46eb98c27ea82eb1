"""Decides whether a change of a user needs a new row, is in effect already, or must be refused."""

from ..errors import RequestError
from ..limits import ACCESS_ROWS_MAX, USER_CREDENTIALS_MAX, USER_GRANTS_MAX
from .directory import RowIds, User, UserDirectory
from .rows import AccessRow, CredentialKind, UserCredential

TOO_MANY_ROWS = RequestError(
    "too_large",
    f"this cluster has stored {ACCESS_ROWS_MAX} changes of users, which is the limit; only removals still work",
    "move the data to a new cluster with `peernode backup` and `peernode restore`, and add the users there",
)


def plan_change(
    directory: UserDirectory, row: AccessRow, time_ms: int, staged_count: int = 0
) -> RowIds | RequestError:
    """Return the ids of the rows that have the effect of `row` already, or none if it must be stored."""
    user = directory.user(row.user)
    if row.is_removal:
        return _plan_removal(directory, user, row)
    existing = _plan_addition(directory, user, row, time_ms)
    return (
        TOO_MANY_ROWS
        if existing == () and len(directory.rows) + staged_count >= ACCESS_ROWS_MAX
        else existing
    )


def no_such_user(name: str) -> RequestError:
    hint = "`peernode user list` shows the users, and `peernode user add NAME` adds one"
    return RequestError("not_found", f"there is no user {name!r}", hint)


def _plan_removal(directory: UserDirectory, user: User | None, row: AccessRow) -> RowIds | RequestError:
    if row.credential is not None and row.credential.id in directory.revoked:
        return (directory.revoked[row.credential.id],)
    if user is None:
        is_of_user = row.grant is None and row.credential is None
        return (directory.latest_removals(row.user) if is_of_user else ()) or no_such_user(row.user)
    if row.grant is not None and row.grant not in user.rights.grants:
        return directory.latest_removals(row.user, row.grant) or RequestError(
            "not_found",
            f"the user {row.user} does not have the grant: {row.grant.arguments()}",
            f"a grant is removed exactly as it was given; see: peernode user show {row.user}",
        )
    return ()


def _plan_addition(
    directory: UserDirectory, user: User | None, row: AccessRow, time_ms: int
) -> RowIds | RequestError:
    if user is None:
        return () if row.grant is None and row.credential is None else no_such_user(row.user)
    if row.credential is not None:
        return _plan_credential(directory, user, row.credential, time_ms)
    if row.grant is None or row.grant in user.rights.grants:
        return directory.find_addition(row)
    if len(user.rights.grants) >= USER_GRANTS_MAX:
        text = f"the user {user.name} has {USER_GRANTS_MAX} grants, which is the limit"
        return RequestError("too_large", text, "replace several grants with one for their common prefix")
    return ()


def _plan_credential(
    directory: UserDirectory, user: User, new: UserCredential, time_ms: int
) -> RowIds | RequestError:
    if new.id in directory.revoked:
        return RequestError(
            "conflict", f"this {new.kind} was revoked, and can never be used again", "use a new one"
        )
    if others := [holder.name for holder in directory.holders_of(new.id) if holder is not user]:
        text = f"this {new.kind} already identifies the user {others[0]}"
        return RequestError("conflict", text, f"give each user its own {new.kind}")
    current = user.credentials.get(new.id)
    if current is not None and current.ticket == new.ticket and not current.is_expired(time_ms):
        return directory.find_addition(AccessRow(user.name, credential=current))
    valid_count = sum(
        credential.kind is new.kind and not credential.is_expired(time_ms)
        for credential in user.credentials.values()
    )
    if new.kind is not CredentialKind.CLIENT and valid_count >= USER_CREDENTIALS_MAX:
        text = f"the user {user.name} has {USER_CREDENTIALS_MAX} valid {new.kind}s, which is the limit"
        if new.kind is CredentialKind.TICKET:  # revoking one would lock out those who have joined with it
            return RequestError("too_large", text, "wait until some expire")
        return RequestError("too_large", text, f"revoke unused ones: peernode user revoke {user.name} ID")
    return ()
