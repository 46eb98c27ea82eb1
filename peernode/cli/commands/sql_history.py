"""The commands `sql history` and `sql recover`, which read the earlier states of a file of `sql keep`."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from ...bridges.cluster_clock import ClusterClock
from ...bridges.database_lock import home_directory
from ...bridges.history_space import EVICTED_WARNING, GAP_MS_MIN, WRONG_CLOCK_WARNING, late_arrival_warning
from ...bridges.main_loop import invalid_error
from ...bridges.sql_keep.copies.damage_check import RECORD_SUFFIX, read_record, recovery_command
from ...bridges.sql_keep.copies.history.reader import Period, State, open_history, periods
from ...bridges.sql_keep.copies.history.segments import (
    PINNED,
    SOUND,
    history_path,
    list_pinned,
    list_segments,
)
from ...bridges.sql_keep.copies.recovery import await_image, check_target, write_current, write_database
from ...bridges.sql_keep.kept_files import keyspace_of_file
from ...bridges.sql_keep.later_versions import CopyPositions, deleted_tail
from ...bridges.sql_keep.sender.previous_version import write_previous
from ...bridges.sql_keep.sender.succession import highest_fence
from ...bridges.sql_keep.shared.sender_state import SenderFiles, successor_state, write_sidecar
from ...bridges.sql_keep.shared.sent_store import SentStore, open_page_store
from ...bridges.sql_keep.shared.tamper_detection import FileTampered
from ...bridges.sql_keep.shared.transfer import ProgressListener, show_progress
from ...bridges.sqlite_damage import Verdict, judge_file
from ...client import NoDaemon, NotFound, PeernodeError
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..catch_up import awaited_parts, catch_up
from ..global_options import ARRIVED, Context, client_command, keyspace_option, read_time
from ..output import EXIT_DEGRADED, iso_time
from .sql_keep import progress_bar

FILE_NAME = argument_parsers.FileName(dir_okay=False, path_type=Path)


@client_command("history")
@click.argument("file", metavar="FILE", type=FILE_NAME)
def history(context: Context, file: Path) -> None:
    """List the periods from which `sql recover` can restore a database, oldest first.

    FILE is a read-only copy that `sql keep` maintains on this machine. The times show when the writer published each
    state of the database. A period is `missed` if FILE was not receiving the writer's changes, and `lost` if its
    states can no longer be rebuilt.

    \b
    peernode sql history app.db
    """
    with file_access(context, file) as listener, open_history(with_history(file), listener) as reader:
        found = periods(reader.states())
    if context.output.is_json:
        context.output.document(list(map(describe, found)))
        return
    rows = [
        (
            format_time(period.from_ms),
            "-" if period.until_ms is None else format_time(period.until_ms),
            period.states,
            period.status,
        )
        for period in found
    ]
    context.output.table(("FROM", "UNTIL", "STATES", "STATUS"), rows)


@client_command("recover")
@click.argument("file", metavar="[FILE]", type=FILE_NAME, required=False)
@keyspace_option(help="Keyspace that stores the database, in place of FILE.")
@click.option(
    "--before",
    metavar="TIME",
    help="Write the last state that FILE had before this time, such as 10m or 14:05. "
    "Default: the cluster's current version.",
)
@ARRIVED
@click.option(
    "--previous",
    is_flag=True,
    help="Write the version that a sender's FILE had before the latest changes that no sender has watched.",
)
@click.option("--to", "target", metavar="NEW", type=FILE_NAME, required=True, help="The file to create.")
@click.option(
    "--take-over",
    is_flag=True,
    help="Mark NEW as the successor of the file that is being sent, so that `sql keep NEW --send-only` can replace "
    "the current sender.",
)
def recover(
    context: Context,
    file: Path | None,
    keyspace: str | None,
    before: str | None,
    arrived: bool,
    previous: bool,
    target: Path,
    take_over: bool,
) -> int:
    """Write an earlier or the current state of a database of `sql keep` to a new file.

    The command creates NEW as an ordinary SQLite database, checks it for damage, and changes nothing else. With
    --before, it reads the history of FILE, which is this machine's copy, and needs no daemon.

    It exits with code 3 if the requested state does not exist. It exits with code 8 if NEW is damaged, or may
    hold another state than the requested one: that state is lost, this node may be behind, or only the writer's clock
    vouches for it.

    \b
    peernode sql recover app.db --before 14:05 --to before.db
    peernode sql recover -k sql/app.db --to current.db
    """
    if before is not None and (file is None or keyspace):
        raise click.UsageError("--before reads the history of a local copy; give its FILE, and no --keyspace")
    if previous and (file is None or keyspace or before is not None or take_over):
        raise click.UsageError("--previous needs the FILE of a sender, and no option but --to")
    if arrived and before is None:
        raise click.UsageError("--arrived needs --before")
    if file is None and not keyspace:
        raise click.UsageError("give FILE or --keyspace")
    if take_over and before is not None:
        raise click.UsageError(
            "--take-over continues the current version, so it cannot be used with --before"
        )
    check_target(target)
    with file_access(context, target) as listener:
        if file is not None and previous:
            with context.connect() as node:
                head = write_previous(node, file.resolve(), target, listener)
            result: dict[str, Any] = {"at_ms": head.at_ms, "degraded": False, "warnings": []}
        elif file is not None and before is not None:
            result = recover_earlier(
                context, with_history(file), before, target, listener, by_arrival=arrived
            )
        else:
            result = recover_current(context, file, keyspace, target, listener, take_over=take_over)
        verdict, reason, _ = judge_file(target, is_unused=True)
        if verdict == Verdict.DAMAGED:
            result["degraded"] = True
            remedy = sound_state_hint(context, file, keyspace, listener)
            result["warnings"].append(f"{target} is damaged ({reason!r:.200}); {remedy}")
        elif verdict == Verdict.UNCHECKED:
            result["warnings"].append(f"{target} could not be fully checked for damage ({reason!r:.200})")
    if context.output.is_json:
        context.output.document({"file": str(target.absolute()), "time": iso_time(result["at_ms"]), **result})
    else:
        context.output.notice(f"{target} has the state of {format_time(result['at_ms'])}")
        for warning in result["warnings"]:
            context.output.notice(warning)
    return EXIT_DEGRADED if result["degraded"] else 0


def sound_state_hint(
    context: Context, file: Path | None, keyspace: str | None, listener: ProgressListener
) -> str:
    """Say how to recover the last state that passed a check, on one of this machine's copies of the database."""
    path = file and file.resolve()
    if path and not keyspace:
        with suppress(PeernodeError), context.connect() as node:
            keyspace = keyspace_of_file(node, path)
    for record in filter(None, map(read_record, home_directory().glob(f"*{RECORD_SUFFIX}"))):
        if record.keyspace == keyspace or Path(record.path) == path:
            with (
                suppress(OSError, sqlite3.Error, FileTampered),
                open_history(Path(record.path), listener) as reader,
            ):
                if state := reader.with_checksum(record.passed_total):
                    command = recovery_command(record.path, state.mark.arrived_ms)
                    return (
                        f"for the last sound state, that of {format_time(state.mark.at_ms)}, run: {command}"
                    )
    return (
        "this user has no copy here with a state that passed a check; repeat this command where a copy is kept, "
        "or choose an earlier state from `peernode sql history COPY` with --before"
    )


def recover_earlier(
    context: Context, file: Path, before: str, target: Path, listener: ProgressListener, *, by_arrival: bool
) -> dict[str, Any]:
    try:
        with context.connect() as node:
            now_ms = ClusterClock(node).now_ms()
    except NoDaemon:
        now_ms = ClusterClock(None).now_ms()
    before_ms = read_time(context, "--before", before, now_ms)
    with open_history(file, listener) as reader:
        arrived, lost = reader.last_arrived(before_ms)
        state, lost = (arrived, lost) if by_arrival else reader.last_before(before_ms)
        if state is None:
            raise NotFound(
                f"this machine cannot recover a state of {file} from before {format_time(before_ms)}",
                hint=f"see `peernode sql history {file}`, here and on the other machines",
            )
        write_database(target, state.mark, reader.pages(state, target.parent), listener)
    warnings = []
    if lost is not None:
        warnings.append(f"the later state of {format_time(lost.mark.at_ms)} is lost; try another copy")
    elif state.precedes_eviction and not (by_arrival and state.mark.arrived_ms == before_ms - 1):
        warnings.append(EVICTED_WARNING)
    if doubt := clock_warning(state, arrived, before_ms):
        warnings.append(doubt)
    if by_arrival and not state.mark.has_arrival:
        warnings.append(
            "version 0.5 has recorded this state with no arrival time, so only the writer's clock dates it"
        )
    is_degraded = bool(warnings)
    if state.has_gap and lost is None:
        until = "" if state.next_ms is None else f", until {format_time(state.next_ms)}"
        warnings.append(f"this copy may have missed later states{until}; another copy may have them")
    elif state.next_ms is None and lost is None and not by_arrival:
        warnings.append("that is this copy's latest state, so it lacks any change that has not arrived yet")
    return {
        "at_ms": state.mark.at_ms,
        "arrived_ms": state.mark.arrived_ms,
        "last_arrived_at_ms": arrived and arrived.mark.at_ms,
        "degraded": is_degraded,
        "warnings": warnings,
    }


def clock_warning(chosen: State, arrived: State | None, before_ms: int) -> str:
    """Return a warning if the state `chosen` is the requested one only if the writer's clock was right, or else "".

    `arrived` was the copy's state at `before_ms`. A writer's clock may be `GAP_MS_MIN` ahead without a warning.
    """
    if arrived and arrived.mark.total == chosen.mark.total:
        return ""
    doubt = late_arrival_warning(chosen.mark.at_ms, chosen.mark.arrived_ms, before_ms)
    if (
        arrived
        and arrived.position > chosen.position
        and not 0 <= arrived.mark.at_ms - before_ms < GAP_MS_MIN
    ):
        doubt = doubt or WRONG_CLOCK_WARNING
    if not doubt:
        return ""
    if arrived is None:
        return f"{doubt}; this history has no state that had arrived before {format_time(before_ms)}"
    return (
        f"{doubt}; the last state that had arrived is that of {format_time(arrived.mark.at_ms)}, "
        "which --arrived writes"
    )


def recover_current(
    context: Context,
    file: Path | None,
    keyspace: str | None,
    target: Path,
    listener: ProgressListener,
    *,
    take_over: bool,
) -> dict[str, Any]:
    with context.connect() as node:
        keyspace = keyspace or (keyspace_of_file(node, file.resolve()) if file else None)
        if keyspace is None:
            raise invalid_error(
                f"{file} is not replicated in this cluster", "name its keyspace with --keyspace"
            )
        page_store, warnings = open_page_store(node, keyspace), list[str]()
        if take_over and not page_store.has_sender:
            raise invalid_error(f"the keyspace {keyspace!r} has failover, and no sender", "omit --take-over")
        absent = list[str]()
        notes = list[str]()
        copies = None
        if isinstance(page_store, SentStore):  # there are no voters to ask
            copies = CopyPositions(node, keyspace)
            caught_up = catch_up(node, context.output, [])
            warnings += (missing["reason"] for missing in awaited_parts(caught_up))
            warnings += ["it reaches no other member"] * page_store.is_cut_off()
            absent = caught_up["unreachable"]
            writers = {edition.head.writer for edition in page_store.editions()[:1]}
            warnings += (f"it cannot reach {name}" for name in absent if name not in writers)
            if (why := await_image(page_store, listener)) and not any(
                map(page_store.has_image, page_store.editions())
            ):
                raise not_arrived_error(why)
            notes += [f"a later version has not arrived: {why}"] * bool(why)
            warnings += filter(None, [page_store.gap() or deleted_tail(node, keyspace, page_store)])
        try:
            head = page_store.head(quorum=True)
        except PeernodeError as error:
            if error.code not in ("unavailable", "timeout") or not (head := page_store.head()):
                raise
            warnings.append(error.message)
        if head is None or not head.is_whole:
            if warnings:
                raise not_arrived_error(warnings[0])
            raise NotFound(
                f"the keyspace {keyspace!r} has no complete database", hint="see `peernode sql status`"
            )
        head = write_current(page_store, head, target, listener)
        if copies and isinstance(page_store, SentStore):
            warnings += filter(None, [copies.later_than(head, page_store)])
        if take_over and isinstance(page_store, SentStore):
            fence = highest_fence(page_store.editions())
            # Next to the file, a sender finds this whichever user and home it runs with.
            write_sidecar(target, successor_state(node.status()["cluster_id"], keyspace, head, fence))
            SenderFiles(target.resolve()).forget()
    warnings = [f"the cluster may have a later version than this node: {warning}" for warning in warnings]
    notes += [f"the sender {head.writer} cannot be reached, and may have later changes"] * (
        head.writer in absent
    )
    return {"at_ms": head.at_ms, "degraded": bool(warnings), "warnings": warnings + notes}


def not_arrived_error(why: str) -> PeernodeError:
    text = f"the database has not arrived on this node: {why}"
    return PeernodeError(text, code="unavailable", hint="check `peernode sync status`, and try again")


def with_history(file: Path) -> Path:
    """Return the resolved path of a file that has a history. Raises NotFound."""
    directory = history_path(file := file.resolve())
    if not (list_segments(directory) or list_pinned(directory, (PINNED, SOUND))):
        raise NotFound(
            f"there is no history of {file} in {directory.parent}",
            hint="only copies keep one; use the path, the Unix user and the PEERNODE_HOME of their `sql keep`",
        )
    return file


@contextmanager
def file_access(context: Context, file: Path) -> Iterator[ProgressListener]:
    """Yield a listener that shows progress on `file`, and report the errors of local files as PeernodeError."""
    try:
        with progress_bar(context) as bar:
            yield partial(show_progress, bar, file.name)
    except PeernodeError:
        raise
    except (OSError, sqlite3.Error, FileTampered) as error:
        raise PeernodeError(
            f"cannot read or write a file: {error}",
            hint="check the path and the free space, and run this command as the user that runs `sql keep`",
        ) from None


def describe(period: Period) -> dict[str, Any]:
    return {"from": iso_time(period.from_ms), "until": iso_time(period.until_ms), **period._asdict()}
