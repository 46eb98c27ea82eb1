"""`kv history`, `kv recover`, `kv erase` and `kv retain`, which work with the earlier values of keys."""

from os import fsencode
from typing import Any

import click

from ...bridges.cluster_clock import ClusterClock
from ...client import Client, NotFound
from ...responses import HistoryRecord
from ...text.json_bytes import as_json
from ...text.point_in_time import format_time
from ..catch_up import awaited_parts, catch_up, describe
from ..completion import KEYS
from ..global_options import Context, Duration, client_command, read_time
from ..output import EXIT_DEGRADED, format_age, iso_time, one_line, printable
from .kv_crud import KEYSPACE, value_cell

IS_PREFIX = click.option("--prefix", "is_prefix", is_flag=True, help="Apply to all keys that start with KEY.")


@client_command("history")
@click.argument("prefix", default="", shell_complete=KEYS)
@click.option("--since", metavar="TIME", help="List only the changes since this time, such as 10m or 14:05.")
@KEYSPACE
def history(context: Context, prefix: str, since: str | None, keyspace: str | None) -> None:
    """List the replaced and deleted values of the keys that start with PREFIX, oldest first.

    Each line has the time of the change, the user who made it, and the value before it.

    \b
    peernode kv history config/ --since 1h
    """
    output = context.output
    with context.connect() as node:
        records = node.history(
            fsencode(prefix), keyspace=keyspace, since=time_s(context, node, "--since", since)
        )
        records_by_time = sorted(records, key=lambda record: record["at_ms"])
    if output.is_json:
        output.json_list(list(map(record_json, records_by_time)))
    elif records_by_time:
        output.table(("TIME", "CHANGE", "BY", "KEY", "VALUE BEFORE"), list(map(record_row, records_by_time)))
    else:
        output.notice("no earlier value has been kept")


@client_command("recover")
@click.argument("key", shell_complete=KEYS)
@IS_PREFIX
@click.option("--before", metavar="TIME", help="Undo the changes since this time, such as 10m or 14:05.")
@click.option("--until", metavar="TIME", help="Leave the keys alone that have changed after this time.")
@click.option("--overwrite", is_flag=True, help="Also replace values that were written without history.")
@click.option("--dry-run", is_flag=True, help="Only list what would be brought back.")
@KEYSPACE
def recover(
    context: Context,
    key: str,
    is_prefix: bool,
    before: str | None,
    until: str | None,
    overwrite: bool,
    dry_run: bool,
    keyspace: str | None,
) -> int:
    """Bring back the last replaced or deleted value of KEY, or the value that it had before a time.

    Nothing is deleted, and the values that are replaced go into the history. The command names the keys that it
    leaves alone. It exits with code 3 if there is nothing to bring back, and with 8 if it could not bring back a key.

    \b
    peernode kv recover config/limit
    peernode kv recover config/ --prefix --before 14:05 --dry-run
    """
    if is_prefix and before is None:
        raise click.UsageError("--prefix needs --before")
    output = context.output
    with context.connect() as node:
        before_s, until_s = time_s(context, node, "--before", before), time_s(context, node, "--until", until)
        warnings = missing_writes(context, node, notes_absent=True)
        result = node.recover(
            fsencode(key),
            prefix=is_prefix,
            before=before_s,
            until=until_s,
            overwrite=overwrite,
            dry_run=dry_run,
            keyspace=keyspace,
        )
    recovered = result["recovered"]
    skipped, failed = result["skipped"], result["failed"]
    if not (recovered or skipped or failed or warnings):
        raise NotFound(
            f"there is no earlier value of {key!r} to bring back", hint="see `peernode kv history`"
        )
    if output.is_json:
        left = {
            name: [{**as_json("key", entry["key"]), "why": entry["why"]} for entry in entries]
            for name, entries in (("skipped", skipped), ("failed", failed))
        }
        times = {"time": iso_time(result["at_ms"]), "at_ms": result["at_ms"]}
        output.document(
            {"recovered": list(map(record_json, recovered)), **left, "warnings": warnings, **times}
        )
        return EXIT_DEGRADED if failed or warnings else 0
    for record in sorted(recovered, key=lambda record: record["key"]):
        change = f"{one_line(record['user'])} {record['change']} at {format_time(record['at_ms'])}"
        print(f"{printable(record['key'])}: the value that {change}")
    for line in (
        *(f"left alone: {printable(entry['key'])}: {entry['why']}" for entry in skipped + failed),
        *warnings,
    ):
        output.notice(line)
    count, started = f"{len(recovered)} key{'s' * (len(recovered) != 1)}", format_time(result["at_ms"])
    if dry_run:
        output.notice(f"{count} would be brought back. To spare later changes, add --until {started}")
    elif recovered:
        output.notice(f"{count} brought back. To get the replaced values again, use --before {started}")
    return EXIT_DEGRADED if failed or warnings else 0


@client_command("erase")
@click.argument("key", shell_complete=KEYS)
@IS_PREFIX
@KEYSPACE
def erase(context: Context, key: str, is_prefix: bool, keyspace: str | None) -> int:
    """Erase the earlier values of KEY from the history and the conflict log. Its current value stays.

    Exits with code 3 if there were none, and with 8 if a member cannot be reached. That member erases its copies when
    it returns, but may bring records that it had not sent, so run the command again then.

    \b
    peernode kv erase secrets/api-key
    """
    with context.connect() as node:
        warnings = missing_writes(context, node)
        erased, unreachable = node.erase(fsencode(key), prefix=is_prefix, keyspace=keyspace)
    document = {"erased": erased, "unreachable": unreachable, "warnings": warnings}
    context.output.result(document, f"erased {erased} earlier value{'s' * (erased != 1)}")
    for line in (
        *warnings,
        *(
            f"{one_line(name)} cannot be reached or runs 1.0, and may still have copies"
            for name in unreachable
        ),
    ):
        context.note(line)
    return EXIT_DEGRADED if unreachable or warnings else 0 if erased else 3


@client_command("retain")
@click.argument("prefix", required=False, shell_complete=KEYS)
@click.argument("duration", required=False, type=Duration())
@click.option("--remove", is_flag=True, help="Remove the rule of PREFIX.")
@KEYSPACE
def retain(
    context: Context, prefix: str | None, duration: int | None, remove: bool, keyspace: str | None
) -> None:
    """Keep the replaced values under PREFIX for DURATION, for all writers. Without arguments, list the rules.

    A rule applies to the socket and HTTP, but not to Redis. The longest prefix wins, and 0 keeps nothing.

    \b
    peernode kv retain config/ 30d
    peernode kv retain secrets/ 0
    """
    if (prefix is not None) != (duration is not None) + remove:
        raise click.UsageError("give a PREFIX with either a DURATION or --remove, or no arguments")
    with context.connect() as node:
        encoded = None if prefix is None else fsencode(prefix)
        rules = node.call("kv.retain", prefix=encoded, keep_ms=duration, keyspace=keyspace)["rules"]
    if context.output.is_json:
        context.output.document(
            [{**as_json("prefix", rule["prefix"]), "keep_ms": rule["keep_ms"]} for rule in rules]
        )
    else:
        rows = [
            (printable(rule["prefix"]), format_age(rule["keep_ms"]) if rule["keep_ms"] else "0")
            for rule in rules
        ]
        context.output.table(("PREFIX", "KEPT FOR"), rows)


def time_s(context: Context, node: Client, option: str, text: str | None) -> float | None:
    return None if text is None else read_time(context, option, text, ClusterClock(node).now_ms()) / 1000


def missing_writes(context: Context, node: Client, *, notes_absent: bool = False) -> list[str]:
    """Wait for the writes of the reachable members, and return a warning if some have not arrived."""
    result = catch_up(node, context.output, [])
    if notes_absent and (names := one_line(", ".join(result["unreachable"]))):
        context.note(
            f"could not reach {names}: a change that only they have loses, and shows in `kv conflicts`"
        )
    awaited = awaited_parts(result)
    return [f"this node may lack records: {one_line(describe(awaited))}"] if awaited else []


def record_json(record: HistoryRecord) -> dict[str, Any]:
    rest = {name: value for name, value in record.items() if name not in ("key", "value")}
    value = {} if record["value"] is None else as_json("value", record["value"])
    return {
        **as_json("key", record["key"]),
        **value,
        **rest,
        "time": iso_time(record["at_ms"]),
        "kept": bool(value),
    }


def record_row(record: HistoryRecord) -> tuple[str, ...]:
    value = "(not kept)" if record["value"] is None else value_cell(record["value"])
    author = f"{record['user']} on {record['node']}"
    return format_time(record["at_ms"]), record["change"], author, printable(record["key"]), value
