"""The `sync` commands.

`sync status` shows the writes that this node and its peers have yet to exchange. `sync skip` stops waiting for the
initial copy of the data when no other member is left to provide it.
"""

import time
from collections.abc import Iterator
from os import fsencode
from typing import Any

import click

from ...client import Client
from ...limits import BRIDGE_ANSWER_S
from ...responses import SyncPeer, SyncStatus
from ...text.json_bytes import jsonable
from ...text.progress import progress_text, size_text
from ..completion import KEYS
from ..global_options import Context, plain_group
from ..output import format_age, one_line, printable
from .kv_crud import KEYSPACE


@plain_group
def sync() -> None:
    """Show replication status, or stop waiting for initial data."""


@sync.subcommand("status")
@click.option("--keys", "of_keys", is_flag=True, help="Show the status of each key that starts with PREFIX.")
@click.argument("prefix", default="", shell_complete=KEYS)
@KEYSPACE
def status(context: Context, of_keys: bool, prefix: str, keyspace: str | None) -> None:
    """Show the replication status of each peer.

    BEHIND is the number of writes that this node has yet to receive from the peer, and AHEAD the number it has yet
    to send. A peer is "in sync" when both nodes have the same writes. LAST SYNC is when this node last fetched
    missed writes from the peer. New writes are sent immediately and do not count as a sync.

    The counts include the shards that both nodes hold. A shard is "pending" while it is moving, or while its two
    replicas are not connected.

    The cluster is not in sync while a member does not answer, or the replicas of any shard differ. Lines below the
    table give the reasons.

    The content of large files and databases follows their writes as blobs. SYNC shows the bytes that a peer is
    still receiving, and a line below the table shows those of this node, including a snapshot while it joins.

    With --keys, show this node's version of each key, and the members that do not have it yet. Such a key is
    "syncing", or "not synced" if one of those members is unreachable.

    \b
    peernode sync status
    peernode sync status --keys config/
    peernode sync status --json | jq .in_sync
    """
    if of_keys or prefix or keyspace:
        show_keys(context, fsencode(prefix), keyspace)
        return
    with context.connect() as node:
        node.timeout_s += 0 if context.has_timeout else 2 * BRIDGE_ANSWER_S  # the member is asked next
        report: SyncStatus = node.call("sync.status", bridges=True)
    output, remaining = context.output, report["bytes_remaining"]
    is_receiving = bool(remaining or report["pending_blobs"])
    if output.is_json:
        output.json_list(report["peers"], report)
    elif not report["peers"]:
        output.notice("there is no other node")
    else:
        rows = peer_rows(
            report["peers"],
            "same writes" if is_receiving else "in sync",
            is_confirmed=not report["reasons"],
        )
        output.table(("NAME", "STATE", "SYNC", "BEHIND", "AHEAD", "LAST SYNC"), rows)
    if not output.is_json:
        for reason in report["reasons"]:
            print(f"not in sync: {one_line(reason)}")
    if is_receiving and not output.is_json:
        print(f"this node is {receiving_text(report['bytes_done'], remaining)}")


def show_keys(context: Context, prefix: bytes, keyspace: str | None) -> None:
    with context.connect() as node:
        records = list(key_statuses(node, prefix, keyspace))
    output = context.output
    if output.is_json:
        items = [jsonable(record) for record in records]
        output.json_list(items, {"items": items})
    elif not records:
        output.notice("this node has no matching keys")
    else:
        rows = [
            (
                printable(record["key"]),
                record["state"],
                ", ".join(record["missing"]) or "-",
                record["version"],
            )
            for record in records
        ]
        output.table(("KEY", "STATE", "MISSING ON", "VERSION"), rows)


def key_statuses(node: Client, prefix: bytes, keyspace: str | None) -> Iterator[dict[str, Any]]:
    """Yield the replication status of each key that starts with `prefix`, fetched page by page."""
    after: bytes | None = None
    while True:
        page = node.call("sync.keys", prefix=prefix, after=after, keyspace=keyspace)
        yield from page["items"]
        after = page["next"]
        if after is None:
            return


@sync.subcommand("skip")
def skip(context: Context) -> None:
    """Skip the first sync if all other members are lost.

    A node that has lost its database rejects requests for unknown keyspaces until it receives the keyspace
    definitions from another member. Skip this only if all other members are permanently gone. If one does return,
    keys written here in the meantime under the name of a coordinated keyspace become inaccessible.

    If `peernode health` reports an interrupted sync, this command also stops the wait for its missing part. If that
    part contained deletes, the deleted values remain on this node, and may appear as conflicts.

    \b
    peernode sync skip
    """
    with context.connect() as node:
        node.skip_first_sync()
    context.output.result({}, "this node no longer waits for its first sync, or for the rest of a broken one")


def peer_rows(peers: list[SyncPeer], no_lag_text: str, *, is_confirmed: bool) -> list[tuple[object, ...]]:
    now_ms = time.time() * 1000
    return [
        (
            peer["name"],
            peer["state"],
            lag_text(peer) or (no_lag_text if is_confirmed else "no known lag"),
            peer["behind"],
            peer["ahead"],
            "-"
            if peer["last_sync_ms"] is None
            else f"{format_age(round(now_ms - peer['last_sync_ms']))} ago",
        )
        for peer in peers
    ]


def lag_text(peer: SyncPeer) -> str:
    words = [f"{peer[name]} {name}" for name in ("behind", "ahead") if peer[name]]
    if not peer.get("compared", True):
        words.append("no report")
    if pending := peer.get("pending_shards"):
        words.append(f"{pending} shard{'s' * (pending != 1)} pending")
    if peer["percent"] is not None:
        words.append(f"{peer['percent']} % pulled")
    if (blobs := peer.get("pending_blobs", 0)) is None:
        words.append("blobs unconfirmed")
    elif blobs:
        words.append(receiving_text(peer["bytes_done"], peer["bytes_remaining"]))
    return ", ".join(words)


def receiving_text(bytes_done: int, bytes_remaining: int) -> str:
    return f"receiving: {progress_text(bytes_done, bytes_remaining)}, {size_text(bytes_remaining)} remaining"


COMMANDS = {"sync": sync}
