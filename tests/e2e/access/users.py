"""Creates users for the tests of access control."""

import shlex

from peernode.client import Client, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon

PATIENT = {"wait_ms": round(DEADLINE_S * 900)}
"""Parameters with which a removal waits long enough on an overloaded machine."""


def add_user(client: Client, name: str, *grants: str) -> str:
    """Add a user with grants such as "read --keyspace default --prefix a/", and return its new password."""
    client.call("user.add", name=name)
    for grant in grants:
        client.call("user.grant", name=name, **grant_params(grant))
    return str(client.call("user.password", name=name)["password"])


def grant_params(grant: str) -> dict[str, str]:
    """Convert arguments of `peernode user grant NAME` to parameters of `user.grant` and `user.ungrant`."""
    level, option, *values = shlex.split(grant)
    match option, values:
        case "--keyspace", [keyspace]:
            scope = {"scope": "keys", "keyspace": keyspace}
        case "--keyspace", [keyspace, "--prefix", prefix]:
            scope = {"scope": "keys", "keyspace": keyspace, "prefix": prefix}
        case "--locks", [prefix]:
            scope = {"scope": "keys", "keyspace": "locks", "prefix": prefix}
        case "--all-keyspaces", []:
            scope = {"scope": "all-keys"}
        case _:
            scope = {"scope": option.removeprefix("--"), "prefix": "".join(values)}
    return {"level": level, **scope}


def login_outcome(daemon: Daemon, password: str) -> str:
    """Log in on a new connection, and return the name of the user or the error code."""
    with daemon.connect() as client:
        try:
            client.call("auth.login", password=password)
        except PeernodeError as error:
            return error.code
        return str(client.call("auth.whoami")["user"])


def settled_login_outcome(daemon: Daemon, password: str) -> str:
    """Return the first outcome of a login other than `unavailable`."""
    return wait_until(lambda: login_outcome(daemon, password).removeprefix("unavailable"))
