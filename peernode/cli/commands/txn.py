"""The `txn` commands: write several keys of coordinated keyspaces atomically, and inspect in-doubt transactions."""

import json
import sys
from base64 import b64decode
from os import fsencode
from typing import Any

import click

from ...client.transaction import TransactionBuffer
from ...text.json_bytes import as_json, jsonable
from .. import argument_parsers
from ..global_options import Context, client_group, keyspace_option
from ..history_notices import NO_HISTORY, keeps_history, report_history
from ..output import format_age, printable
from .kv_crud import REQUEST_ID

PAIR = "K=V"
TRANSACTION_BYTES_MAX = 8 << 20
"""The size limit of a transaction in JSON: enough for the largest request with every byte escaped."""


@client_group("txn")
@click.option("--if", "equal", multiple=True, metavar=PAIR, help="Require that key K has the value V.")
@click.option("--if-version", multiple=True, metavar="K=VER", help="Require that key K has the version VER.")
@click.option("--if-absent", multiple=True, metavar="K", help="Require that key K does not exist.")
@click.option("--set", "puts", multiple=True, metavar=PAIR, help="Set key K to the value V.")
@click.option("--del", "deletes", multiple=True, metavar="K", help="Delete key K.")
@keyspace_option(
    callback=argument_parsers.text,
    help="Coordinated keyspace that contains the keys.",
)
@REQUEST_ID
@NO_HISTORY
def txn(
    context: Context,
    equal: tuple[str, ...],
    if_version: tuple[str, ...],
    if_absent: tuple[str, ...],
    puts: tuple[str, ...],
    deletes: tuple[str, ...],
    keyspace: str | None,
    request_id: str | None,
    no_history: bool,
) -> None:
    """Write several keys of a coordinated keyspace atomically.

    If any check fails, nothing is written and the exit code is 6. Exit code 5 means that the outcome is not yet
    known; the error message includes the transaction id. The options for checks and writes can be repeated.

    `txn -` reads a transaction as JSON from standard input. `txn list` lists the transactions that are in doubt,
    and `txn show ID` shows one transaction.

    \b
    peernode txn --keyspace bank --if a=100 --set a=90 --set b=110
    peernode txn --keyspace jobs --if-absent job/7 --set job/7=taken
    """
    buffer = TransactionBuffer(keyspace or "default", context.timeout_s)
    for key, value in map(parse_pair, equal):
        buffer.expect(key, value=value)
    for key, value in map(parse_pair, if_version):
        buffer.expect(key, version=argument_parsers.normalize_id(value.decode(errors="replace")))
    for text in if_absent:
        buffer.expect(fsencode(text), absent=True)
    for key, value in map(parse_pair, puts):
        buffer.put(key, value)
    for text in deletes:
        buffer.delete(fsencode(text))
    if buffer.is_empty:
        raise click.UsageError(
            "nothing to check or to write; specify at least one of --if, --if-version, --if-absent, --set and --del"
        )
    params = buffer.params()
    if request_id is not None:
        params["request_id"] = fsencode(request_id)
    commit(context, params, no_history=no_history)


@txn.subcommand("-")
@keyspace_option(
    callback=argument_parsers.text,
    help="Keyspace for checks and writes that do not specify one.",
)
def from_stdin(context: Context, keyspace: str | None) -> None:
    """Run a transaction read as JSON from standard input.

    The JSON object has the parameters of the `txn.commit` method. Keys and values are strings. For binary data, use
    `key_b64` and `value_b64`, in base64.

    \b
    {"checks": [{"keyspace": "bank", "key": "a", "value": "100"}],
     "writes": [{"keyspace": "bank", "key": "a", "value": "90"}, {"keyspace": "old", "key": "a", "delete": true}]}
    """
    try:
        # Json detects the encoding from the first bytes.
        document = json.loads(sys.stdin.buffer.read(TRANSACTION_BYTES_MAX))
        if not isinstance(document, dict):
            raise TypeError("expected one JSON object")
        params = {
            name: [decode_operation(operation, keyspace) for operation in value]
            if isinstance(value, list)
            else value
            for name, value in document.items()
        }
    except RecursionError:
        raise click.UsageError("standard input is not a valid transaction: it is nested too deeply") from None
    except (ValueError, TypeError, AttributeError) as error:
        raise click.UsageError(f"standard input is not a valid transaction: {error}") from None
    commit(context, {**TransactionBuffer("", context.timeout_s).params(), **params})


def commit(context: Context, params: dict[str, Any], *, no_history: bool = False) -> None:
    with context.connect() as node:
        result = node.call("txn.commit", **{"history": keeps_history(node, no_history=no_history)} | params)
    report_history(context, result.get("history"))
    keys = (write["key"] for write in params.get("writes", ()))
    written = [as_json("key", key.encode() if isinstance(key, str) else key) for key in keys]
    versions = [{**key, "version": version} for key, version in zip(written, result["versions"], strict=True)]
    context.output.result(
        {"txid": result["txid"], "writes": versions}, f"ok {result['txid']}", result["txid"]
    )


@txn.subcommand("list")
def list_doubtful(context: Context) -> None:
    """List transactions whose outcome is not yet known.

    The WHY column shows what each transaction is waiting for.

    \b
    peernode txn list
    """
    with context.connect() as node:
        transactions = node.transactions()
    output = context.output
    documents = [jsonable(status) for status in transactions]
    if output.is_json:
        output.json_list(documents)
    else:
        rows = [
            (
                status["txid"],
                format_age(status["age_ms"]),
                status["coordinator"],
                ",".join(status["keyspaces"]),
                status["why"],
            )
            for status in transactions
        ]
        output.table(("TXID", "AGE", "COORDINATOR", "KEYSPACES", "WHY"), rows)


@txn.subcommand("show")
@click.argument("txid", callback=argument_parsers.version)
def show(context: Context, txid: str) -> None:
    """Show the state of a transaction and its participants.

    This shows which participants have prepared, committed or aborted. Exits with code 3 if the transaction is
    unknown.

    \b
    peernode txn show ID
    """
    with context.connect() as node:
        status = node.transaction_status(txid)
    output = context.output
    if output.is_json:
        output.document(jsonable(status))
        return
    fields = {name: status[name] for name in ("txid", "state", "why", "coordinator")}
    keys = ", ".join(f"{key['keyspace']}/{printable(key['key'])}" for key in status["keys"])
    output.fields({**fields, "age": format_age(status["age_ms"]), "locks": keys or "none"})
    print()
    rows = [(one["name"], one["keyspace"], one["state"]) for one in status["participants"]]
    output.table(("PARTICIPANT", "KEYSPACE", "STATE"), rows)


def decode_operation(operation: object, keyspace: str | None) -> object:
    """Decode the `key_b64` and `value_b64` of a check or write, and add `keyspace` if it names none."""
    if not isinstance(operation, dict):
        return operation
    return ({"keyspace": keyspace} if keyspace else {}) | {
        name.removesuffix("_b64"): b64decode(value, validate=True) if name.endswith("_b64") else value
        for name, value in operation.items()
    }


def parse_pair(text: str) -> tuple[bytes, bytes]:
    key, separator, value = text.partition("=")
    if not separator or not key:
        raise click.UsageError(f"{text!r} is not of the form {PAIR}; for keys that contain =, use `txn -`")
    return fsencode(key), fsencode(value)


COMMANDS = {"txn": txn}
