"""The `set`, `get`, `del` and `ls` commands of the key-value store."""

import codecs
import math
import sys
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from os import fsencode
from shlex import quote
from typing import Any

import click

from ...client import Client, Conflict, NotFound, PeernodeError
from ...client.blob_format import BlobRef, split_value
from ...client.calls.requests import acks_wait_ms
from ...client.limits import VALUE_BYTES_MAX
from ...responses import Sibling
from ...text.json_bytes import as_json
from ...text.terminal import truncate
from .. import argument_parsers
from ..completion import KEYS, KEYSPACES
from ..global_options import Context, Duration, client_command, keyspace_option
from ..history_notices import NO_HISTORY, keeps_history, report_history
from ..output import iso_time, one_line, printable
lazy from ...client.blobs import STALL_S, Blobs

KEYSPACE = keyspace_option(
    callback=argument_parsers.text,
    shell_complete=KEYSPACES,
    help="Use this keyspace instead of the default one.",
)
seen_option = partial(click.option, "--context", "seen", metavar="C")
"""Declares the option that names the versions that a write replaces."""
silence_option = partial(click.option, "--silence", type=Duration(), metavar="10s")
"""Declares the option that hides an ephemeral key while its node is silent."""
REQUEST_ID = click.option(
    "--request-id",
    metavar="ID",
    help="Idempotency key of at least 16 bytes. A retry with the same ID is not applied twice.",
)
IF_VERSION = click.option(
    "--if-version",
    metavar="V",
    callback=argument_parsers.version,
    help="Change the key only if its current version is V.",
)
PAGE_SIZE = 500
CELL_COLUMNS_MAX = 60
"""The maximum width of a value in a table, in terminal columns."""
CELL_BYTES_MAX = 1000
"""How many leading bytes of a value are decoded for its table cell."""


@click.argument("key", shell_complete=KEYS)
@click.argument("value")
@click.option(
    "--ttl", type=Duration(), metavar="30s", help="Expire the key after this time. Default: no expiry."
)
@IF_VERSION
@click.option("--if-absent", is_flag=True, help="Write only if the key does not exist.")
@click.option(
    "--acks",
    type=click.IntRange(0),
    metavar="N",
    help="Wait until N other members have stored the write. Default: 0.",
)
@click.option(
    "--durability",
    type=click.Choice(("disk", "memory")),
    help="Return once the write is on disk, or once it is in memory, where a crash may lose it. Default: disk.",
)
@REQUEST_ID
@seen_option(
    help="In a manual keyspace, replace the versions that `get --json` showed: pass its `context` field.",
)
@click.option(
    "--while-alive",
    is_flag=True,
    help="Make the key ephemeral: it disappears from all nodes when this node stops, dies or restarts.",
)
@silence_option(
    help="With --while-alive, also hide the key on any node that has had no contact with this node for this long.",
)
@NO_HISTORY
@KEYSPACE
def set_key(
    context: Context,
    key: str,
    value: str,
    ttl: int | None,
    if_version: str | None,
    if_absent: bool,
    acks: int | None,
    durability: str | None,
    request_id: str | None,
    seen: str | None,
    while_alive: bool,
    silence: int | None,
    no_history: bool,
    keyspace: str | None,
) -> None:
    """Set KEY to VALUE.

    If VALUE is -, it is read from standard input.

    With --acks, exit code 5 has two causes, and the error message says which applies. Either too few members are
    connected and nothing was written, or the key was written on this node but did not reach enough members in time.

    \b
    peernode set greeting hello
    peernode set session/42 token --ttl 30m
    peernode set photo - < photo.jpg
    peernode set backends/10.0.0.5:80 up --while-alive
    peernode set order/7 paid --acks 1 --request-id "$(uuidgen)"
    """
    content = read_value(value)
    with context.connect() as node:
        response = node.call(
            "kv.put",
            key=fsencode(key),
            value=content,
            ttl_ms=ttl,
            if_version=if_version,
            if_absent=if_absent or None,
            acks=acks,
            acks_wait_ms=acks_wait_ms(context.timeout_s, acks),
            durability=durability,
            request_id=None if request_id is None else fsencode(request_id),
            keyspace=keyspace,
            silence_ms=silence,
            context=seen,
            history=keeps_history(node, no_history=no_history),
            **({"while": "node"} if while_alive else {}),
        )
    report_history(context, response.get("history"))
    report_write(context, key, response)


@click.argument("key", shell_complete=KEYS)
@click.option(
    "--level",
    type=click.Choice(("local", "quorum")),
    help="Read consistency. local reads this node's replica. "
    "quorum reads the latest committed value from the voters of a coordinated keyspace. Default: local.",
)
@click.option(
    "--after",
    metavar="TOKEN",
    callback=argument_parsers.token,
    help="Wait until this node has all writes covered by TOKEN, "
    "the `token` field of an earlier response from any node.",
)
@click.option(
    "--max-lag",
    type=Duration(),
    metavar="2s",
    help="Maximum staleness in a primary keyspace. "
    "If this node's replica may be older, the value is read from another node.",
)
@KEYSPACE
def get_key(
    context: Context,
    key: str,
    level: str | None,
    after: str | None,
    max_lag: int | None,
    keyspace: str | None,
) -> None:
    """Print the value of KEY.

    Exits with code 3 if the key does not exist. If the value names a blob, such as a large file of `peernode files`,
    the blob's content is printed instead. JSON output has the value itself, and `blob_size`.

    \b
    peernode get greeting
    peernode get greeting --json
    peernode get photo > photo.jpg
    peernode get greeting --after "$(peernode set greeting hello --node a --json | jq -r .token)" --node b
    """
    with context.connect() as node:
        try:
            params = {"keyspace": keyspace, "level": level, "after": after, "max_lag_ms": max_lag}
            response = node.call("kv.get", key=fsencode(key), **params)
        except NotFound as missing:
            missing.hint = lookalike_hint(node, fsencode(key), keyspace) or missing.hint
            raise
        except Conflict as conflict:
            if conflict.siblings and context.output.is_json:
                context.output.document(siblings_json(fsencode(key), conflict))
                conflict.details = {}  # already printed on stdout
            raise
        ref, _ = split_value(response["value"])
        if ref is not None and not context.output.is_json:
            print_blob(context, node, keyspace, ref)
            return
    if context.output.is_json:
        modified = {"modified": iso_time(response["modified_ms"])}
        names = ("version", "origin", "expires_in_ms", "lag_ms", "token")
        rest = {name: response[name] for name in names if name in response}
        if ref is not None:
            rest["blob_size"] = ref.size
        context.output.document(
            {**as_json("key", fsencode(key)), **as_json("value", response["value"]), **rest, **modified}
        )
    else:
        context.output.value(response["value"])


def print_blob(context: Context, node: Client, keyspace: str | None, ref: BlobRef) -> None:
    """Write a blob's content to standard output, which may be a terminal only if the format is raw."""
    if sys.stdout.isatty() and context.output.form != "raw":
        text = f"the value names a blob of {ref.size} bytes, which is not printed on a terminal"
        raise PeernodeError(text, code="too_large", hint="redirect the output to a file or a pipe")
    blobs = Blobs(node, keyspace, stall_s=context.timeout_s if context.has_timeout else STALL_S)
    with closing(blobs.read(ref)) as chunks:
        sys.stdout.buffer.writelines(chunks)
    sys.stdout.buffer.flush()


def siblings_json(key: bytes, conflict: Conflict) -> dict[str, Any]:
    """Return the JSON output for a read that found concurrent versions (siblings) of `key`."""
    siblings = [sibling_json(one) for one in conflict.siblings]
    return {**as_json("key", key), "siblings": siblings, "context": conflict.context}


def sibling_json(sibling: Sibling) -> dict[str, Any]:
    value = {"value": None} if sibling["value"] is None else as_json("value", sibling["value"])
    modified = {"modified": iso_time(sibling["modified_ms"]), "origin": sibling["origin"]}
    current = {"current": True} if sibling.get("current") else {}
    came_back = {"came_back": True} if sibling.get("came_back") else {}
    return {**value, "version": sibling["version"], **modified, **current, **came_back}


def lookalike_hint(node: Client, key: bytes, keyspace: str | None) -> str:
    """Return a hint with the `get` command for an existing key that looks like `key`, or "" if none."""
    if not (forms := argument_parsers.lookalike_keys(key)):
        return ""
    responses = node.call_many([("kv.get", {"key": form, "keyspace": keyspace}) for form in forms])
    existing = [
        form
        for form, response in zip(forms, responses, strict=True)
        if not isinstance(response, PeernodeError)
    ]
    keyspace_option = f" --keyspace {quote(keyspace)}" if keyspace is not None else ""
    return (
        f"a key exists that looks the same but has different bytes: "
        f"peernode get {argument_parsers.shell_quote(existing[0])}{keyspace_option}"
        if existing
        else ""
    )


@click.argument("keys", nargs=-1, required=True, metavar="KEY...", shell_complete=KEYS)
@click.option("--prefix", "is_prefix", is_flag=True, help="Delete all keys that start with KEY.")
@click.option(
    "--all", "is_all", is_flag=True, help="With --prefix, allow an empty KEY, which means every key."
)
@IF_VERSION
@NO_HISTORY
@KEYSPACE
def delete_keys(
    context: Context,
    keys: tuple[str, ...],
    is_prefix: bool,
    is_all: bool,
    if_version: str | None,
    no_history: bool,
    keyspace: str | None,
) -> int:
    """Delete keys.

    The values stay in the history for 7 days, where `kv recover` finds them and `kv erase` removes them.

    Exits with code 3 if none of the keys existed. --prefix deletes the keys that `ls` lists, up to 1,000 at a time.
    If it is interrupted, run it again. In a `manual` keyspace, resolve their conflicts first.

    \b
    peernode del greeting
    peernode del --prefix sessions/
    """
    if is_all and not is_prefix:
        raise click.UsageError("--all needs --prefix")
    if is_prefix and if_version is not None:
        raise click.UsageError("--if-version applies to one key, so it cannot be used with --prefix")
    if is_prefix and "" in keys and not is_all:
        raise click.UsageError(
            "an empty prefix would delete every key of the keyspace; to do that, add --all"
        )
    with context.connect() as node:
        params: dict[str, Any] = {"keyspace": keyspace, "history": keeps_history(node, no_history=no_history)}
        if is_prefix:
            responses = [page for key in keys for page in delete_pages(node, fsencode(key), params)]
        else:
            params |= {"if_version": if_version, "acks_wait_ms": acks_wait_ms(context.timeout_s)}
            responses = node.call_many([("kv.delete", {"key": fsencode(key), **params}) for key in keys])
    deleted, history = 0, Counter[str]()
    for response in responses:
        if isinstance(response, PeernodeError):
            raise response
        deleted += response["deleted"]
        history.update(response.get("history"))
    text = f"deleted {deleted}" if is_prefix else f"deleted {deleted} of {len(keys)}"
    context.output.result({"deleted": deleted}, text)
    report_history(context, history)
    if history["kept"] and not context.output.is_json:
        options = ["--prefix"] * is_prefix + (["--keyspace", quote(keyspace)] if keyspace else [])
        key = one_line(quote(keys[0])) if len(keys) == 1 else "KEY"
        command = " ".join(
            ["peernode kv erase", *([*options, "--", key] if key[0] == "-" else [key, *options])]
        )
        kept = "the value is" if history["kept"] == 1 else f"{history['kept']} values are"
        context.note(f"{kept} kept for `kv recover`; to erase: {command}")
    return 0 if deleted else 3


def delete_pages(node: Client, prefix: bytes, params: dict[str, Any]) -> Iterator[Any]:
    page = {"next": b""}
    while page["next"] is not None:
        yield (
            page := node.call(
                "kv.delete_prefix", prefix=prefix, all=True, after=page["next"] or None, **params
            )
        )


@click.argument("prefix", default="", shell_complete=KEYS)
@click.option(
    "--limit",
    type=click.IntRange(1),
    help="List at most this many keys, and print a cursor for --after if there are more. Default: no limit.",
)
@click.option(
    "--after",
    metavar="CURSOR",
    callback=argument_parsers.token,
    help="Continue from this cursor, the `next` field of the previous page.",
)
@KEYSPACE
def list_keys(
    context: Context, prefix: str, limit: int | None, after: str | None, keyspace: str | None
) -> None:
    """List the keys that start with PREFIX, in order.

    On a terminal, values are shown too. Output to a file or pipe has only the keys, one per line, unless you use -o
    or --json.

    Exits with code 1 if some keys could not be read. The other keys are still listed.

    \b
    peernode ls
    peernode ls config/ --json --limit 10
    """
    output = context.output
    summary = ScanSummary()
    with context.connect() as node:
        page_stream = scan_pages(node, fsencode(prefix), decode_cursor(after), limit, keyspace, summary)
        scanned = (one for page in page_stream for one in page["items"])
        if output.form == "json":
            items = [item_json(item) for item in scanned]
            output.document({"items": items, "next": encode_cursor(summary.next)})
        elif output.form == "jsonl":
            output.lines(item_json(item) for item in scanned)
        elif output.form == "raw" or (output.is_default and not sys.stdout.isatty()):
            for item in scanned:
                sys.stdout.buffer.write(item["key"] + b"\n")
        else:
            output.table(("KEY", "VALUE"), [(printable(item["key"]), item_cell(item)) for item in scanned])
    if prefix.endswith("*") and not summary.count:
        stem = prefix.rstrip("*")
        output.notice(
            "PREFIX is not a pattern; to list keys by prefix, "
            f"omit the *: peernode ls {stem and quote(stem)}".rstrip()
        )
    if summary.next is not None and output.form != "json":
        output.notice(f"there are more keys; continue with --after {encode_cursor(summary.next)}")
    if summary.corrupt_keys:
        raise PeernodeError(
            "some keys were not listed because they are damaged on the disk of this node: "
            f"{', '.join(map(printable, summary.corrupt_keys))}",
            hint="write these keys again, or read them from another member",
        )


@dataclass
class ScanSummary:
    """Filled in by `scan_pages`: the item count, the cursor of the next page, and the corrupt keys."""

    count: int = 0
    next: bytes | None = None
    corrupt_keys: list[bytes] = field(default_factory=list)


def scan_pages(
    node: Client,
    prefix: bytes,
    after: bytes | None,
    limit: int | None,
    keyspace: str | None,
    summary: ScanSummary,
) -> Iterator[dict[str, Any]]:
    """Yield one or more pages of keys, with at most `limit` items in total, and update `summary`."""
    remaining = math.inf if limit is None else limit
    options = {"prefix": prefix, "keyspace": keyspace, "skip_damaged": True}
    while True:
        page = node.call("kv.scan", after=after, limit=min(remaining, PAGE_SIZE), **options)
        summary.corrupt_keys += page["damaged"]
        summary.count += len(page["items"])
        yield page
        after = summary.next = page["next"]
        remaining -= len(page["items"])
        if after is None or remaining <= 0:
            return


def value_cell(value: bytes) -> str:
    """Format a value for a table cell. A long value is truncated and ends with an ellipsis."""
    head, _ = codecs.utf_8_decode(value[:CELL_BYTES_MAX], "backslashreplace", len(value) <= CELL_BYTES_MAX)
    return truncate(one_line(head) + "…" * (len(value) > CELL_BYTES_MAX), CELL_COLUMNS_MAX)


def item_cell(item: dict[str, Any]) -> str:
    """Return the table cell for a listed key: its value, or the reason why no value is shown."""
    if item.get("too_large"):
        return "(a collection of more than 256 KiB)"
    return value_cell(item["value"]) if item["value"] is not None else f"({item['siblings']} versions)"


def item_json(item: dict[str, Any]) -> dict[str, Any]:
    value: dict[str, Any]
    if item["value"] is None:
        value = {name: item[name] for name in ("value", "siblings", "too_large") if name in item}
    else:
        value = as_json("value", item["value"])
    return {**as_json("key", item["key"]), **value, "version": item["version"]}


def encode_cursor(key: bytes | None) -> str | None:
    return None if key is None else b64encode(key, altchars=b"-_").decode()


def decode_cursor(after: str | None) -> bytes | None:
    if after is None:
        return None
    try:
        return b64decode(after, altchars=b"-_", validate=True)
    except ValueError:
        raise click.UsageError(
            f"--after {after!r} is not a valid cursor; use the `next` field of the previous page"
        ) from None


def report_write(context: Context, key: str, response: dict[str, Any]) -> None:
    """Print the version that a write has given the key, and in JSON the whole response."""
    version = response["version"]
    context.output.result({**as_json("key", fsencode(key)), **response}, f"ok {version}", version)


def read_value(text: str, bytes_max: int = VALUE_BYTES_MAX) -> bytes:
    """Return the bytes of a VALUE argument, reading standard input if the argument is `-`.

    Stops reading and raises PeernodeError once standard input exceeds `bytes_max`.
    """
    if text != "-":
        return fsencode(text)
    content = sys.stdin.buffer.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise PeernodeError(
            f"standard input has more than {bytes_max} bytes, the maximum size of a value", code="too_large"
        )
    return content


COMMANDS = {
    "set": client_command("set")(set_key),
    "get": client_command("get")(get_key),
    "del": client_command("del")(delete_keys),
    "ls": client_command("ls")(list_keys),
}
