"""The `kv` command group, which gathers all commands of the key-value store."""

from os import fsencode

import click

from ...client.calls.requests import Decide
from ..completion import KEYS
from ..global_options import Context, Duration, client_command, plain_group
from .conflicts import list_conflicts, resolve
from .import_export import export_keys, import_keys
from .kv_crud import KEYSPACE, delete_keys, get_key, list_keys, report_write, set_key
from .kv_history import erase, history, recover, retain


@plain_group
def kv() -> None:
    """Read, write, import and export keys, resolve conflicts, and undo changes."""


@client_command("incr")
@click.argument("key", shell_complete=KEYS)
@click.argument("by", type=int, default=1)
@click.option(
    "--ttl",
    type=Duration(),
    metavar="1m",
    help="Expire the counter after this time, unless it already has a TTL.",
)
@click.option(
    "--decide",
    type=click.Choice(["cluster", "available"], case_sensitive=False),
    help="Have one member execute the increment, so that no number repeats. With `available`, this node does while "
    "that member cannot be reached.",
)
@KEYSPACE
def incr(
    context: Context, key: str, by: int, ttl: int | None, decide: Decide | None, keyspace: str | None
) -> None:
    """Increment a counter and print its new value.

    Adds BY (default: 1) to the number stored under KEY. Concurrent increments on different nodes are all counted,
    even during a network partition.

    \b
    peernode kv incr visits
    peernode kv incr stock/apples -3
    peernode kv incr logins/anna --ttl 1m
    """
    with context.connect() as node:
        value = node.incr(
            fsencode(key), by, keyspace=keyspace, ttl=None if ttl is None else ttl / 1000, decide=decide
        )
    context.output.answer({"value": value}, value)


@client_command("touch")
@click.argument("key", shell_complete=KEYS)
@click.option(
    "--ttl", type=Duration(), metavar="30m", required=True, help="New time to live, counted from now."
)
@KEYSPACE
def touch(context: Context, key: str, ttl: int, keyspace: str | None) -> None:
    """Renew the TTL of KEY, for example to extend a session.

    This never undoes a concurrent delete or write, on any node.

    \b
    peernode kv touch session/42 --ttl 30m
    """
    with context.connect() as node:
        response = node.call("kv.touch", key=fsencode(key), ttl_ms=ttl, keyspace=keyspace)
    report_write(context, key, response)


for command in (
    client_command("put")(set_key),
    client_command("get")(get_key),
    client_command("del")(delete_keys),
    client_command("ls")(list_keys),
    import_keys,
    export_keys,
    incr,
    touch,
    list_conflicts,
    resolve,
    history,
    recover,
    erase,
    retain,
):
    kv.add_command(command)

COMMANDS = {"kv": kv}
