"""Opens a synchronized directory with its state and its history, and runs its main loop."""

from contextlib import closing
from pathlib import Path

from ...child_command import check_command
from ...system import daemon_registry
from ...text.progress import ProgressBar
from ..main_loop import Bridge, exclusive_lock, invalid_error
from .disk.directory_io import SyncedDirectory
from .history.archive import Archive, archive_path
from .history.locations import HistoryHome
from .mirror import DirectoryMirror
from .path_versions import (
    Distrust,
    PathRecord,
)
from .reload.command import Reloader
from .safeguards.mount_monitor import VolumeMonitor
from .safeguards.power_loss import checking_for_power_loss
from .safeguards.saved_copies import SavedFiles
from .settings import DirectorySettings, save_settings
from .state_db import StateDb
from .subdirectory import find_subdirectory, prefix_of


def mirror(
    bridge: Bridge,
    command: list[str],
    *,
    has_explicit_keyspace: bool,
    file_bytes_max: int,
    history_s: float,
    bar: ProgressBar,
    subdirectory: str = "",
) -> int:
    """Synchronize the directory until the command is stopped. Return the exit code.

    If the user passed --keyspace (`has_explicit_keyspace`), another directory on this node may share the keyspace.
    Files larger than `file_bytes_max` are skipped. Replaced versions are kept for `history_s`. `bar` shows the
    progress of transfers. A read-only `bridge` sends nothing, and may be limited to a `subdirectory` of the
    keyspace. Raises PeernodeError.
    """
    root, home = Path(bridge.location), daemon_registry.home().resolve()
    check_command(command)
    if home.is_relative_to(root):
        raise invalid_error(f"{root} contains this node's secrets, in {home}", "choose another directory")
    while subdirectory:
        if bridge.is_stopped:
            return bridge.exit_code
        with bridge.tolerating():
            subdirectory = find_subdirectory(bridge.node, bridge.keyspace, subdirectory)
            break
    state_path = home / ".files" / bridge.id
    daemon_registry.make_directories(state_path.parent)
    if not has_explicit_keyspace:
        bridge.claim_default_keyspace(f"the keyspace {bridge.keyspace!r}")
    with exclusive_lock(state_path.with_suffix(".lock"), str(root)), closing(StateDb(state_path)) as state_db:
        if "inode" not in state_db.meta:
            if not root.is_dir():
                root.mkdir()
                state_db.set_meta("mode", root.stat().st_mode & 0o777)
                state_db.set_meta("is_created", True)
            state_db.set_meta("is_new", True)
        state_db.select_subdirectory(prefix := prefix_of(subdirectory))
        directory = SyncedDirectory(root, bridge.name, file_bytes_max)
        saved = SavedFiles(state_path.with_suffix(".saved"), bridge.log)
        source = f"{bridge.cluster_id} {bridge.name} {bridge.keyspace}" + f" {subdirectory}" * bool(prefix)
        history_home = HistoryHome(root, source, bridge.log)
        if "inode" not in state_db.meta and (other := history_home.mistaken_for()):
            raise invalid_error(
                f"{root} has had another keyspace so far, and {bridge.keyspace!r} would merge it with {other}",
                f"correct --keyspace; to merge them on purpose, copy the files into {other}",
            )
        history_home.adopt_moved()
        archive = Archive(archive_path(root), history_s, bridge.log)
        settings = DirectorySettings(
            bridge.keyspace, file_bytes_max, history_s, bridge.is_read_only, subdirectory
        )
        save_settings(archive.path, settings)
        history_home.step()
        if state_db.meta.get("is_receive_only") and not bridge.is_read_only:
            distrust_local_changes(state_db)
        state_db.set_meta("is_receive_only", bridge.is_read_only)
        with (
            checking_for_power_loss(directory, state_db),
            closing(Reloader(command, state_db, bridge)) as reloader,
            closing(VolumeMonitor(directory, state_db)) as volumes,
        ):
            DirectoryMirror(
                bridge, directory, state_db, reloader, volumes, saved, archive, history_home, subdirectory
            ).run(bar)
    return bridge.exit_code


def distrust_local_changes(state_db: StateDb) -> None:
    """Treat the changes that were made while the directory was receive-only like the files of a new machine."""
    records = ((path, state_db.get(path)) for path in list(state_db.local_changes))
    state_db.update(
        (path, PathRecord(record.version, record.context, record.expected, None, distrust=Distrust.FOREIGN))
        for path, record in records
    )
