"""The `kv conflicts` and `kv resolve` commands: list keys with concurrent versions, and choose the
version to keep.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from os import fsencode
from typing import Any

import click

from ...client import Client, Conflict, Item, NotFound, PeernodeError
from ...client.blob_format import split_value
from ...responses import Sibling, Undecided
from ...text.json_bytes import as_json
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..collection_paging import read_parts
from ..completion import KEYS
from ..formats.directory import Skipped
from ..formats.jsonl import BlobKey, CollectionPart
from ..global_options import Context, client_command
from ..history_notices import NO_HISTORY, keeps_history
from ..output import printable
from ..transfer_summary import TransferSummary
from .kv_crud import KEYSPACE, read_value, report_write, seen_option, sibling_json, value_cell
lazy from ...bridges.saved_versions import winning_value

READ_ATTEMPTS_MAX = 5
"""The maximum number of attempts to read a large collection that keeps being replaced during the read."""


@client_command("conflicts")
@click.argument("prefix", default="", shell_complete=KEYS)
@KEYSPACE
def list_conflicts(context: Context, prefix: str, keyspace: str | None) -> None:
    """List keys that have conflicting versions.

    For each such key that starts with PREFIX, this shows the versions that lost or that still need to be resolved.
    Without --keyspace, all keyspaces are searched.

    A * marks the version that reads return; in a manual keyspace, no version is marked. "came back" marks a
    resurrected value: it was written on a node that was disconnected for a long time, and the key may have been
    deleted elsewhere in the meantime.

    \b
    peernode kv conflicts
    peernode kv conflicts config/ --keyspace notes --json
    """
    output = context.output
    with context.connect() as node:
        conflicts = node.conflicts(fsencode(prefix), keyspace=keyspace)
        if output.form == "json":
            output.document({"items": [conflict_json(item) for item in conflicts]})
        elif output.form == "jsonl":
            output.lines(conflict_json(item) for item in conflicts)
        else:
            rows = [row for item in conflicts for row in sibling_rows(item)]
            output.table(("KEYSPACE", "KEY", "", "VALUE", "BY", "AT", "VERSION"), rows)


@client_command("resolve")
@click.argument("key", shell_complete=KEYS)
@click.argument("value", required=False)
@click.option(
    "--take",
    metavar="VERSION",
    callback=argument_parsers.version,
    help="Keep this version, as shown by `kv conflicts`.",
)
@seen_option(
    help="Resolve only the versions that `get --json` showed: pass its `context` field. Later versions are kept.",
)
@NO_HISTORY
@KEYSPACE
def resolve(
    context: Context,
    key: str,
    value: str | None,
    take: str | None,
    seen: str | None,
    no_history: bool,
    keyspace: str | None,
) -> None:
    """Resolve a conflict by choosing a version or a new value.

    Use --take to keep one version of KEY, or pass a new VALUE. If VALUE is -, it is read from standard input.

    \b
    peernode kv resolve motd --keyspace notes --take 19b49c8a7710000-25f0cc3a1de49f0e-19b49c89f3f-4
    peernode kv resolve motd "merged text" --keyspace notes
    """
    if (value is None) == (take is None):
        raise click.UsageError(
            "specify either a new VALUE or --take VERSION; peernode kv conflicts shows the versions"
        )
    content = None if value is None else read_value(value)
    with context.connect() as node:
        history = bool(keeps_history(node, no_history=no_history))
        version = node.resolve(
            fsencode(key), content, take=take, keyspace=keyspace, context=seen, history=history
        )
    report_write(context, key, {"version": version})


def fill_in_values(
    node: Client, items: Iterable[Item], keyspace: str | None, report: TransferSummary
) -> Iterator[Item | CollectionPart | BlobKey]:
    """Complete the listed items that have no value, so that they can be written to a file.

    A key with concurrent versions gets the latest one, which is reported. A large collection is read in parts. A key
    that names blobs becomes a `BlobKey`, with all its versions.
    """
    for item in items:
        if lacks_value(item):
            yield from fetch_value(node, item.key, keyspace, report)
        else:
            yield _with_blobs(item)


def fetch_value(
    node: Client, key: bytes, keyspace: str | None, report: TransferSummary
) -> Iterator[Item | CollectionPart | BlobKey]:
    """Read one key as `fill_in_values` does. Yield nothing if the key does not exist."""
    for _ in range(READ_ATTEMPTS_MAX):
        try:
            current = node.get(key, keyspace=keyspace)
            if current is not None:
                yield _with_blobs(current)
        except Conflict as conflict:
            try:
                yield _from_siblings(node, key, keyspace, conflict.siblings, report)
            except NotFound:
                continue
        except PeernodeError as error:
            if error.code != "too_large":
                raise
            if not (yield from read_parts(node, key, keyspace, report)):
                continue
        return
    reason = f"the key was replaced during each of {READ_ATTEMPTS_MAX} attempts to read it; pause its writers"
    report.skip(Skipped(key, reason, is_failure=True))


def _with_blobs(item: Item) -> Item | BlobKey:
    return BlobKey(item.key, [item.value], item.expires_in_ms) if split_value(item.value)[0] else item


def _from_siblings(
    node: Client, key: bytes, keyspace: str | None, siblings: list[Sibling], report: TransferSummary
) -> Item | BlobKey:
    """Return what to save of a key in conflict. Raises NotFound if one of its versions has just been replaced."""
    listed = [sibling["value"] for sibling in siblings if sibling["value"]]
    has_blobs, winner = any(split_value(value)[0] for value in listed), None
    if has_blobs or winning_value(key, listed):
        read = partial(node.call, "kv.get", key=key, keyspace=keyspace)
        values = [
            sibling["value"] or read(sibling=sibling["version"])["value"] for sibling in reversed(siblings)
        ]
        if has_blobs:
            return BlobKey(key, values, None)
        winner = winning_value(key, values)
    latest = [sibling for sibling in siblings if sibling["value"] is not None][-1]
    saved = "the winner" if winner else "the latest"
    report.skip(
        Skipped(key, f"{len(siblings)} versions are in conflict; only {saved} was saved", is_failure=False)
    )
    return Item(key, winner or latest["value"] or b"", latest["version"])


def lacks_value(item: tuple[object, ...]) -> bool:
    """Return whether a scanned item's value is None, which the type of `Item` does not allow for.

    A scan omits the value of a key that has concurrent versions or holds a large collection.
    """
    return item[1] is None


def conflict_json(item: Undecided) -> dict[str, Any]:
    rest = {"policy": item["policy"], "siblings": [sibling_json(sibling) for sibling in item["siblings"]]}
    return {"keyspace": item["keyspace"], **as_json("key", item["key"]), **rest}


def sibling_rows(item: Undecided) -> list[tuple[object, ...]]:
    return [
        (
            item["keyspace"],
            printable(item["key"]),
            "*" if sibling.get("current") else "came back" if sibling.get("came_back") else "",
            "(too large to show)" if sibling["value"] is None else value_cell(sibling["value"]),
            sibling["origin"],
            format_time(sibling["modified_ms"]),
            sibling["version"],
        )
        for sibling in item["siblings"]
    ]
