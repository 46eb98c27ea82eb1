"""The `watch` command, which prints changes to keys or passes them to a child process."""

import sys
import time
from os import fsencode
from typing import Any

import click

from ...child_command import run_to_completion
from ...client import Change, Changes
from ...system.service_manager import Stage, report_stage
from ...text.json_bytes import as_json
from .. import argument_parsers
from ..completion import KEYS
from ..global_options import Context, Duration, WrapperCommand, client_command
from ..output import printable, to_safe_json
from .kv_crud import KEYSPACE

DEBOUNCE_MS = 200
BURST_S_MAX = 10.0
"""The maximum debounce time. If changes keep arriving, the user's command runs after this time anyway."""
BURST_CHANGES_MAX = 100_000
RETRY_DELAY_S = 5.0
"""The delay before the user's command is run again after a failure."""


@client_command("watch", WrapperCommand)
@KEYSPACE
@click.option(
    "--from",
    "token",
    metavar="TOKEN",
    callback=argument_parsers.token,
    help="Resume after the change with this token.",
)
@click.option("--changes", "changes_only", is_flag=True, help="Skip the initial listing.")
@click.option(
    "--settle",
    "settle_ms",
    type=Duration(),
    default=DEBOUNCE_MS,
    metavar="200ms",
    help="Run CMD after this long without changes.",
)
@click.argument("prefix", default="", metavar="[PREFIX] [-- CMD...]", shell_complete=KEYS)
def watch(
    context: Context,
    command: list[str],
    prefix: str,
    keyspace: str | None,
    token: str | None,
    changes_only: bool,
    settle_ms: int,
) -> None:
    """Print the keys that start with PREFIX, then every change to them.

    A change is a put, a delete or an expiry. The command runs until it is interrupted.

    With --json, each line includes a token. Pass it to --from to resume after that change, on any node. A "resync"
    line means that the history is no longer available; a full listing follows. If the daemon restarts, the command
    prints a notice, waits for it, and resumes with the changes made in the meantime.

    With CMD, run CMD and pass the changes on its standard input as JSON Lines: once for the initial listing, even
    if it is empty, and once per burst of changes. If CMD fails, the failure is reported and CMD is retried with the
    same changes.

    \b
    peernode watch config/
    peernode watch backends/ -- ./write-nginx-conf
    """
    with (
        context.connect_persistent() as node,
        node.watch(fsencode(prefix), keyspace=keyspace, resume=token, changes_only=changes_only) as changes,
    ):
        context.output.notice("watching; press Ctrl-C to stop")
        changes.on_availability = lambda shards: context.output.notice(availability_text(shards, keyspace))
        if prefix.endswith("*"):
            context.output.notice(
                "PREFIX is not a pattern; to watch all keys that start with it, omit the trailing *"
            )
        if command:
            report_stage(Stage.RUNNING)
            DebouncedRunner(context, changes, command, keyspace, settle_ms / 1000).run_forever()
        for change in context.stream(changes.hear):
            show(context, change, keyspace)


def availability_text(shards: list[int], keyspace: str | None) -> str:
    if not shards:
        return "watching all shards again"
    return (
        f"waiting for {len(shards)} unavailable shard(s); see: peernode keyspace show {keyspace or 'default'}"
    )


def show(context: Context, change: Change, keyspace: str | None) -> None:
    if context.output.is_json:
        context.output.lines([change_json(change, keyspace)])
    elif context.output.form == "raw":
        sys.stdout.buffer.write(change.key + b"\n")
        sys.stdout.buffer.flush()
    else:
        value = [] if change.value is None else [printable(change.value)]
        print(f"{change.type:<6}", printable(change.key), *value, sep="  ", flush=True)


def change_json(change: Change, keyspace: str | None) -> dict[str, Any]:
    """Return the JSON object that describes a change."""
    if change.type == "resync":
        return {"type": "resync", "token": change.token}
    value = {} if change.value is None else as_json("value", change.value)
    fields = {"type": change.type, "keyspace": keyspace or "default", **as_json("key", change.key), **value}
    return {**fields, "version": change.version, "token": change.token}


class DebouncedRunner:
    """Runs a command for each burst of changes."""

    def __init__(
        self, context: Context, changes: Changes, command: list[str], keyspace: str | None, debounce_s: float
    ) -> None:
        self._context = context
        self._changes = changes
        self._command = command
        self._keyspace, self._debounce_s = keyspace, debounce_s
        self._pending: list[bytes] | None = None
        """The JSON lines that the command has not yet processed successfully, or None if it does not need to run."""

    def run_forever(self) -> None:
        """Run the command after each burst of changes, until --timeout (if given) expires."""
        if not self._changes.is_complete:
            self._pending = []
        for _ in self._context.stream(self._collect_burst):
            self._run_command()

    def _collect_burst(self, timeout_s: float | None) -> bool | None:
        """Collect the next burst of changes and return True, or None if none starts within `timeout_s`."""
        if self._pending is None:
            first = self._changes.hear(timeout_s)
            if first is None:
                return None
            self._pending = [self._encode(first)]
        deadline_s = time.monotonic() + BURST_S_MAX
        while len(self._pending) < BURST_CHANGES_MAX and (
            time.monotonic() < deadline_s or not self._changes.is_complete
        ):
            change = self._changes.hear(self._debounce_s)
            if change is not None:
                self._pending.append(self._encode(change))
            elif self._changes.is_complete:
                break
        return True

    def _run_command(self) -> None:
        result = run_to_completion(self._command, {}, b"".join(self._pending or []))
        if result.returncode == 0:
            self._pending = None
            return
        self._context.output.notice(
            f"{self._command[0]} failed: exit {result.returncode}; retrying in {RETRY_DELAY_S:g} s"
        )
        time.sleep(RETRY_DELAY_S)

    def _encode(self, change: Change) -> bytes:
        return to_safe_json(change_json(change, self._keyspace)).encode() + b"\n"


COMMANDS = {"watch": watch}
