"""The `files` commands, which synchronize a directory between nodes."""

import math
from functools import partial
from pathlib import Path
from typing import Any

import click

from ...bridge_reports import NO_MAJORITY_MESSAGE, NO_RESPONSE_MESSAGE
from ...bridges.cluster_clock import ClusterClock
from ...bridges.files.comparison.convergence_check import directory_statuses
from ...bridges.files.comparison.database_report import database_notes
from ...bridges.files.comparison.repair import repair
from ...bridges.files.comparison.verify import compare
from ...bridges.files.disk.directory_io import SyncedDirectory
from ...bridges.files.history.archive import Archive, archive_path
from ...bridges.files.history.locations import find_history
from ...bridges.files.history.replacer import Replacer
from ...bridges.files.settings import DirectorySettings, read_settings
from ...bridges.files.startup import mirror
from ...bridges.files.subdirectory import find_subdirectory, normal_subdirectory, prefix_of
from ...bridges.main_loop import Bridge, invalid_error, own_name, survey_reports
from ...bridges.replica_freshness import becomes_current, is_half_synced, staleness_reasons
from ...client import Client, NotAllowed, PeernodeError
from ...limits import FILE_HISTORY_DEFAULT_S, SYNCED_FILE_BYTES_MAX, SYNCED_FILE_DEFAULT_BYTES
from ...text.progress import ProgressBar, progress_text
from .. import argument_parsers
from ..global_options import (
    GLOBAL_OPTIONS,
    CommandGroup,
    Context,
    Duration,
    Size,
    WrapperCommand,
    client_command,
    keyspace_option,
)
from ..log_timestamps import with_timestamps
from ..output import EXIT_DEGRADED, one_line, printable
from .files_history import history, own_report, recover

KEYSPACE = "files"


class FileSize(Size):
    """The click type for the size of a synchronized file."""

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> int:
        size = super().convert(value, param, context)
        if not 0 < size <= SYNCED_FILE_BYTES_MAX:
            self.fail(
                f"{value!r} is out of range; use 1 byte to {SYNCED_FILE_BYTES_MAX >> 30}GiB", param, context
            )
        return size


def parse_subdirectory(context: click.Context, _parameter: click.Parameter, text: str | None) -> str:
    """Check --subdirectory while the options are parsed, so that `service` also refuses a mistake."""
    if text is not None and context.params.get("receive_only", True) is not True:
        raise click.UsageError("--subdirectory needs --receive-only", context)
    try:
        return "" if text is None else normal_subdirectory(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


subdirectory_option = partial(click.option, "--subdirectory", metavar="PATH", callback=parse_subdirectory)
"""Declares the option that selects a part of the shared directory."""


@client_command("keep", WrapperCommand)
@click.argument(
    "folder", metavar="DIR [-- CMD...]", type=argument_parsers.FileName(file_okay=False, path_type=Path)
)
@keyspace_option(
    help="Keyspace that stores the files. Use a separate one for each shared directory. Default: files.",
)
@click.option(
    "--max-file-size",
    type=FileSize(),
    metavar="SIZE",
    help="Neither send nor write files larger than this, such as 100MiB. Default: 4GiB.",
)
@click.option(
    "--keep-deleted",
    type=Duration(),
    metavar="T",
    default=f"{FILE_HISTORY_DEFAULT_S // 86400}d",
    help="Keep replaced and deleted versions for this long, for `files recover`. 0 keeps none.",
)
@click.option(
    "--receive-only", is_flag=True, is_eager=True, help="Apply the cluster's changes, and send none."
)
@subdirectory_option(
    help="With --receive-only: DIR gets the content of this subdirectory of the shared directory.",
)
def keep(
    context: Context,
    command: list[str],
    folder: Path,
    keyspace: str | None,
    max_file_size: int | None,
    keep_deleted: int,
    receive_only: bool,
    subdirectory: str,
) -> int:
    """Synchronize DIR between all nodes that run this command.

    The command runs until interrupted. `peernode files DIR` is short for `peernode files keep DIR`.

    Every node may write to DIR. If two nodes change a file concurrently, the losing version is saved next to the
    file as NAME.conflict-NODE. CMD runs after changes from other nodes have been applied.

    These are not synchronized: .git, temporary files of editors, paths listed in DIR/.peernodeignore, symbolic
    links that point outside DIR, and files larger than --max-file-size.

    \b
    peernode files /etc/nginx/sites -- nginx -s reload
    peernode files ~/notes --keyspace notes
    peernode files /srv/www --receive-only
    peernode files /srv/private -k private --subdirectory shop17 --receive-only
    """
    if not folder.exists() and len(folder.parts) == 1:  # may be a mistyped subcommand
        raise invalid_error(
            f"the directory {folder} does not exist",
            "create the directory first; or did you mean: peernode files status",
        )
    bar = ProgressBar(str(folder), quiet=context.output.is_json or context.output.quiet)
    context = with_timestamps(context, bar)
    with bar, context.connect_persistent() as node:
        bridge = Bridge(
            node,
            "files",
            str(folder.resolve()),
            keyspace or KEYSPACE,
            context.output.notice,
            folder,
            is_read_only=receive_only,
        )
        with bridge:
            return mirror(
                bridge,
                command,
                has_explicit_keyspace=keyspace is not None,
                file_bytes_max=max_file_size or SYNCED_FILE_DEFAULT_BYTES,
                history_s=keep_deleted / 1000,
                bar=bar,
                subdirectory=subdirectory,
            )


@client_command("status")
@keyspace_option(help="Show only the directories that use this keyspace.")
def status(context: Context, keyspace: str | None) -> None:
    """Show the state of each synchronized directory in the cluster.

    The output says whether the copies are equal, and lists conflicts, skipped paths and the progress of transfers.

    \b
    peernode files status
    """
    with context.connect() as node:
        directories = directory_statuses(node, keyspace)
        doubts = [doubt for directory in directories for doubt in directory["doubts"]] or survey_reports(
            node, "files"
        )[1]
    for doubt in dict.fromkeys(doubts):
        context.output.notice(doubt)
    if context.output.is_json:
        context.output.document(directories)
    elif not directories and not doubts:
        context.output.notice("no `peernode files` command is running in this cluster")
    elif directories:
        header = ("FOLDER", "NODE", "KEYSPACE", "FILES", "PENDING", "CONFLICTS", "EQUAL")
        fields = ("folder", "node", "keyspace", "files", "pending", "conflict_count")
        context.output.table(
            header,
            [
                [*map(directory.get, fields), "yes" if directory["equal"] else "no"]
                for directory in directories
            ],
        )
        for line in dict.fromkeys(line for directory in directories for line in status_notes(directory)):
            print(one_line(line))


@client_command("verify")
@click.argument("folder", metavar="DIR", type=argument_parsers.FileName(file_okay=False, path_type=Path))
@keyspace_option(
    help="Keyspace to compare with. Default: the one that `peernode files DIR` last used, otherwise files.",
)
@subdirectory_option(
    help="Subdirectory to compare with. Default: the one that `peernode files DIR` last used in that keyspace.",
)
@click.option(
    "--repair",
    "repairs",
    is_flag=True,
    help="Revert the differences to the cluster's versions. The local ones are kept in the history.",
)
def verify(context: Context, folder: Path, keyspace: str | None, subdirectory: str, repairs: bool) -> int:
    """Read every file in DIR, compare it with the cluster's, and list the differences.

    Content, type and mode are compared; owners and times are not. Nothing is changed without --repair, and
    `peernode files` need not be running. Exit 8 if anything differs or cannot be read, or if this node may lack
    changes of another one.

    \b
    peernode files verify /etc/nginx/sites
    """
    root = folder.resolve()
    if not root.is_dir():
        raise invalid_error(
            f"the directory {root} does not exist", "check the path, and that its volume is mounted"
        )
    with context.connect() as node:
        name = own_name(node)
        history = find_history(root) or archive_path(root)
        report = own_report(node, root)  # stands in for settings that this user cannot read
        settings = read_settings(history) or DirectorySettings(
            report.get("keyspace", ""), report.get("max_file_size", SYNCED_FILE_BYTES_MAX), math.inf, False
        )
        if repairs and not (keyspace or settings.keyspace):
            raise invalid_error(
                f"nothing was repaired, because `peernode files` has not synchronized {root} for this user",
                "check the path, or name the directory's keyspace with --keyspace",
            )
        keyspace = keyspace or settings.keyspace or KEYSPACE
        if node.keyspace(keyspace)["policy"] != "manual":
            raise invalid_error(
                f"no directory is synchronized through the keyspace {keyspace!r}",
                "pass the directory's keyspace with --keyspace",
            )
        if subdirectory:
            subdirectory = find_subdirectory(node, keyspace, subdirectory)
        elif keyspace == settings.keyspace:
            subdirectory = settings.subdirectory or report.get("subdirectory", "")
        prefix = prefix_of(subdirectory)
        caveats = doubts(node, keyspace, repairs=repairs)
        directory = SyncedDirectory(root, name, settings.file_bytes_max)
        bar = ProgressBar(quiet=context.output.is_json or context.output.quiet)
        compared, reasons = compare(node, keyspace, directory, bar, prefix)
        repaired: list[bytes] = []
        if repairs and reasons:
            archive = Archive(history, settings.history_s, context.note)
            replacer = Replacer(directory, archive, name, ClusterClock(node), bar, is_undo=False)
            repaired, failures = repair(node, keyspace, replacer, reasons, prefix)
            compared, reasons = compare(node, keyspace, directory, bar, prefix)
            reasons |= {
                path: f"cannot be repaired: {failures[path]}" for path in failures.keys() & reasons.keys()
            }
    differences = [
        {"path": path.decode(errors="backslashreplace"), "why": reason}
        for path, reason in sorted(reasons.items())
    ]
    is_equal = not differences and not caveats
    if context.output.is_json:
        document = {"folder": str(root), "keyspace": keyspace, "equal": is_equal, "doubts": caveats}
        if repairs:
            document["repaired"] = [path.decode(errors="backslashreplace") for path in repaired]
        context.output.document(document | {"compared": compared, "differences": differences})
    else:
        for path in repaired:
            print(f"{printable(path)}: repaired")
        for difference in differences:
            print(one_line(f"{difference['path']}: {difference['why']}"))
        for caveat in caveats:
            context.output.notice(caveat)
        context.output.notice(f"{len(differences)} of {compared} paths differ from the keyspace {keyspace!r}")
    return 0 if is_equal else EXIT_DEGRADED


def doubts(node: Client, keyspace: str, *, repairs: bool) -> list[str]:
    """Return why the daemon may lack changes. Raises PeernodeError if a repair would apply outdated versions."""
    try:
        reasons = staleness_reasons(node)
        is_outdated = repairs and not becomes_current(node)
    except NotAllowed:
        reasons = [
            "it is unknown whether this daemon has all changes, because the user lacks `read --status`"
        ]
        is_outdated = False
    if repairs and (is_outdated or is_half_synced(node, keyspace)):
        text = "nothing was repaired, because this node may lack changes of the cluster"
        raise PeernodeError(text, code="unavailable", hint="try again when `peernode sync status` is in sync")
    return reasons


def status_notes(directory: dict[str, Any]) -> list[str]:
    node, more = directory["node"], directory["left_out_count"] - len(directory["left_out"])
    local_changes = directory.get("local_changes", ())
    more_changes = directory.get("local_change_count", 0) - len(local_changes)
    progress = progress_text(directory["bytes_done"], directory["bytes_remaining"])
    return [
        *(
            [f"transferring on {node}: {directory['folder']}: {progress}"]
            if directory["bytes_remaining"]
            else []
        ),
        *([f"{node}: {directory['paused']}"] if directory["paused"] else []),
        *([f"{node}: {NO_RESPONSE_MESSAGE}"] if directory.get("no_response") else []),
        *([NO_MAJORITY_MESSAGE] if directory.get("no_majority") else []),
        *(f"conflict in {directory['keyspace']}: {path}" for path in directory["conflicts"]),
        *(f"skipped on {node}: {skipped['path']}: {skipped['why']}" for skipped in directory["left_out"]),
        *([f"skipped on {node}: {more} more paths"] if more else []),
        *(f"changed only on {node}: {path}" for path in local_changes),
        *([f"changed only on {node}: {more_changes} more paths"] if more_changes else []),
        *database_notes(directory),
        *([f"warning on {node}: {directory['watch_error']}"] if "watch_error" in directory else []),
        *([f"saved files on {node}: {directory['saved_in']}"] if directory["saved_in"] else []),
    ]


class FilesGroup(CommandGroup):
    """The `files` command group, which runs `keep` if the first argument is not a subcommand."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        takes_value = {
            name
            for parameter in keep.params
            if isinstance(parameter, click.Option) and not parameter.is_flag
            for name in parameter.opts
        }
        words = (
            word for previous, word in zip(["", *args], args, strict=False) if previous not in takes_value
        )
        first = next((word for word in words if word == "--" or not word.startswith("-")), None)
        if first is not None and first in self.commands:
            index = args.index(first)
            args = [first, *args[:index], *args[index + 1 :]]
        elif first is not None:
            args = ["keep", *args]
        return super().parse_args(context, args)


files = FilesGroup(
    "files",
    [keep, status, verify, history, recover],
    params=[*GLOBAL_OPTIONS],
    subcommand_metavar="DIR [--keyspace NAME] [-- CMD...] | status | verify DIR | history DIR | recover DIR",
    help="Synchronize a directory between nodes.\n\nRun `peernode files DIR` on each node. "
    "For details, see: peernode files keep --help",
)

COMMANDS = {"files": files}
