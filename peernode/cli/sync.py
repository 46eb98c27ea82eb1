"""sync: which writes this node and the others have still to exchange; skip: nobody is left to exchange them with."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import click

from ..client import Client
from ..client.answers import SyncPeer
from ..jsonable import jsonable
from .common import Context, client_command, plain_group
from .completion import KEYS
from .keys import KEYSPACE, encoded
from .output import ago, printable


@plain_group
def sync() -> None:
    """Whether all nodes hold the same."""


@client_command("status")
@click.option("--keys", "of_keys", is_flag=True, help="Of each key that begins with PREFIX.")
@click.argument("prefix", default="", shell_complete=KEYS)
@KEYSPACE
def status(context: Context, of_keys: bool, prefix: str, keyspace: str | None) -> None:
    """Show how many writes this node still has to get from each other one, or to send to it.

    A node is "in sync" when both have everything that the other has. LAST SYNC is when this node last fetched from it
    what it had missed; new writes are sent at once and do not count as a sync.

    With --keys it shows which version of each key is here, and which members have not got it yet: they are "syncing",
    or, where one of them cannot be reached, "not synced".

    \b
    peernode sync status
    peernode sync status --keys config/
    peernode sync status --json | jq .in_sync
    """
    if of_keys or prefix or keyspace:
        show_keys(context, encoded(prefix), keyspace)
        return
    with context.connect() as node:
        found = node.sync_status()
    output = context.output
    if output.form == "json":
        output.document(found)
    elif output.form == "jsonl":
        output.lines(found["peers"])
    elif not found["peers"]:
        output.say("there is no other node")
    else:
        output.table(("NAME", "STATE", "SYNC", "BEHIND", "AHEAD", "LAST SYNC"), map_rows(found["peers"]))


def show_keys(context: Context, prefix: bytes, keyspace: str | None) -> None:
    with context.connect() as node:
        records = list(records_of(node, prefix, keyspace))
    output = context.output
    if output.form == "json":
        output.document({"items": [jsonable(record) for record in records]})
    elif output.form == "jsonl":
        output.lines(jsonable(record) for record in records)
    elif not records:
        output.say("there are no such keys here")
    else:
        rows = [
            (printable(it["key"]), it["state"], ", ".join(it["missing"]) or "-", it["version"])
            for it in records
        ]
        output.table(("KEY", "STATE", "MISSING ON", "VERSION"), rows)


def records_of(node: Client, prefix: bytes, keyspace: str | None) -> Iterator[dict[str, Any]]:
    """The records, fetched in pages."""
    after: bytes | None = None
    while True:
        page = node.call("sync.keys", prefix=prefix, after=after, keyspace=keyspace)
        yield from page["items"]
        after = page["next"]
        if after is None:
            return


@client_command("skip")
def skip(context: Context) -> None:
    """Let this node go on without its first sync: no other member is left for good.

    A node that has lost its store refuses keyspaces that it does not know until another member has told it which
    there are. If one of the others comes back later after all, what was written here meanwhile under the name of a
    coordinated keyspace is out of reach.

    \b
    peernode sync skip
    """
    with context.connect() as node:
        node.skip_first_sync()
    if context.output.is_json:
        context.output.document({})
    else:
        context.output.say("this node waits for nobody")


def map_rows(peers: list[SyncPeer]) -> list[tuple[object, ...]]:
    now_ms = time.time() * 1000
    return [
        (
            peer["name"],
            peer["state"],
            in_words(peer),
            peer["behind"],
            peer["ahead"],
            "-" if peer["last_sync_ms"] is None else f"{ago(round(now_ms - peer['last_sync_ms']))} ago",
        )
        for peer in peers
    ]


def in_words(peer: SyncPeer) -> str:
    words = [f"{peer[name]} {name}" for name in ("behind", "ahead") if peer[name]]
    if peer["percent"] is not None:
        words.append(f"{peer['percent']} % pulled")
    return ", ".join(words) or "in sync"


sync.add_command(status)
sync.add_command(skip)

COMMANDS = {"sync": sync}
