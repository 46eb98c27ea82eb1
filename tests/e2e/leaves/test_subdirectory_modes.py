"""The copy of a subdirectory is as private as its source."""

from pathlib import Path

from .fleets import Fleet, fleet
from .subdirectory_copies import receive, write

__all__ = ["fleet"]


def mode_of(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_a_created_directory_has_the_mode_of_its_subdirectory(fleet: Fleet, tmp_path: Path) -> None:
    """It has that mode before a file is in it, and follows a change. A directory that existed keeps its own."""
    server = write(tmp_path / "server", {"north/shop1/key": b"secret"})
    source, created, existing = server / "north/shop1", tmp_path / "created", tmp_path / "existing"
    source.chmod(0o700)
    existing.mkdir(0o755)
    fleet.leaf("shop1", "read private north/shop1/", private="manual")
    receive(fleet, "shop1", created, "north/shop1").wait_for_output("synchronizing")
    fleet.start("hub", "files", server, "-k", "private")
    receive(fleet, "hub", existing, "north/shop1")
    for root, mode in (created, 0o700), (existing, 0o755):
        fleet.wait_for((root / "key").exists)
        assert mode_of(root) == mode
    source.chmod(0o755)
    fleet.wait_for(lambda: mode_of(created) == 0o755)


def test_a_start_shares_the_mode_of_a_subdirectory_that_was_sent_without_it(
    fleet: Fleet, tmp_path: Path
) -> None:
    """Version 1.0 leaves the keyspace like that."""
    server, copy = write(tmp_path / "server", {"shop1/key": b"secret"}), tmp_path / "copy"
    (server / "shop1").chmod(0o700)
    sender = fleet.start("hub", "files", server, "-k", "private")
    with fleet.hub.connect() as node:
        sender.wait_for_output("synchronizing")
        fleet.wait_for(lambda: node.get("shop1/key", keyspace="private"))
        assert sender.stop() == 0
        node.delete("shop1//mode", keyspace="private")
    sender.start()
    receive(fleet, "hub", copy, "shop1")
    fleet.wait_for(lambda: (copy / "key").exists() and mode_of(copy) == 0o700)
