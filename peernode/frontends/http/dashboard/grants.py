"""The parts of the store that the dashboard shows to a caller."""

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ....api.access.control import Login
from ....api.access.needs import READ_ALL_KEYS, READ_STATUS
from ....api.api import Api
from ....api.rpc_types import Needs
from ..messages import HttpRequest


def page_needs(api: Api, request: HttpRequest) -> Needs:
    """Admit a user for whom the page has something to show: any keys, or the status."""
    grants = () if request.login is None else request.login.rights.grants
    return (
        ()
        if any(permission.scope in (Scope.KEYS, Scope.ALL_KEYS) for permission in grants)
        else (READ_STATUS,)
    )


def is_allowed(login: Login | None, need: Permission) -> bool:
    """Return whether the caller has a permission, without recording a denial in the audit log."""
    return login is None or login.rights.allows(need)


def may_read(login: Login | None, keyspace: str, prefix: bytes = b"") -> bool:
    return is_allowed(login, Permission(Level.READ, Scope.KEYS, keyspace, prefix))


def readable_prefixes(login: Login | None, keyspace: str) -> list[bytes]:
    """Return the sorted, disjoint prefixes that cover all the keys of a keyspace that the caller may read."""
    if login is None or may_read(login, keyspace):
        return [b""]
    prefixes: list[bytes] = []
    for prefix in sorted(
        permission.prefix for permission in login.rights.grants if permission.keyspace == keyspace
    ):
        if not (prefixes and prefix.startswith(prefixes[-1])):
            prefixes.append(prefix)
    return prefixes


def keyspace_names(api: Api, login: Login | None) -> list[str]:
    """Return the keyspaces other than `default`, or those in the grants of a user who may not list them."""
    if login is None or login.rights.allows(READ_ALL_KEYS):
        return [
            definition.name
            for definition in (*api.node.keyspaces(), *api.store.queries.implicit_keyspaces(api.now()))
        ]
    return sorted(
        {permission.keyspace for permission in login.rights.grants if permission.scope is Scope.KEYS}
        - {DEFAULT_KEYSPACE}
    )
