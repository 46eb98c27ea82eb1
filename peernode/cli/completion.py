"""Shell completion. click completes commands and options; the selected daemon supplies names such as keys.

Names that would need shell quoting are omitted. No names are offered if the daemon does not respond promptly.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from shlex import quote

import click

from ..system import daemon_registry
lazy from ..client import Client, PeernodeError, find_socket

TIMEOUT_S = 0.5
"""How long completion waits for the daemon after the user presses TAB."""
NAMES_MAX = 200

type NameQuery = Callable[[Client, click.Context, str], Iterable[str]]
Completer = Callable[[click.Context, click.Parameter, str], list[str]]


def registry_completer(field: str) -> Completer:
    """Return a completer that offers `field` ("name" or "cluster") of the running local daemons."""
    return lambda context, param, prefix: matching_names(
        (getattr(one, field) for one in daemon_registry.running()), prefix
    )


def daemon_completer(query: NameQuery) -> Completer:
    """Return a completer that runs `query` against the daemon that the command line selects."""

    def complete(context: click.Context, param: click.Parameter, prefix: str) -> list[str]:
        socket, node, cluster = (context.params.get(name) for name in ("socket", "node", "cluster"))
        try:
            with Client(find_socket(socket, node=node, cluster=cluster), timeout_s=TIMEOUT_S) as client:
                return matching_names(query(client, context, prefix), prefix)
        except PeernodeError:
            return []

    return complete


def matching_names(names: Iterable[str], prefix: str) -> list[str]:
    return sorted({name for name in names if name.startswith(prefix) and quote(name) == name})


def keys_of(client: Client, context: click.Context, prefix: str) -> Iterable[str]:
    items = client.scan(prefix, keyspace=context.params.get("keyspace"), page=NAMES_MAX)
    return (item.key.decode(errors="replace") for item in islice(items, NAMES_MAX))


MEMBERS = daemon_completer(lambda client, context, prefix: (member["name"] for member in client.members()))
KEYSPACES = daemon_completer(
    lambda client, context, prefix: (keyspace["name"] for keyspace in client.keyspaces())
)
TAGS = daemon_completer(lambda client, context, prefix: client.tags())
KEYS = daemon_completer(keys_of)
