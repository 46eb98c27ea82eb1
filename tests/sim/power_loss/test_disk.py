"""Tests the disk model: synced data always survives, and every permitted kind of loss really occurs."""

from itertools import product
from random import Random

from .disk import (
    SECTORS,
    Change,
    Create,
    Disk,
    LossModel,
    Remove,
    Rename,
    Resize,
    Sync,
    SyncDirectory,
    SyncDirectoryFailed,
    SyncFailed,
    Write,
)

OLD, NEW = b"o" * 1024, b"n" * 1024
DURABLE_FILE = (Create("a"), Write("a", 0, OLD), Sync("a"), SyncDirectory())
"""Changes that create a fully durable file of two 512-byte sectors."""


def possible_contents(*changes: Change, name: str = "a", garbles: bool = False) -> set[bytes | None]:
    """Apply `changes` and return every content that the file has in 300 random power cuts (None if absent)."""
    disk = Disk()
    for change in changes:
        disk.apply(change)
    loss_models = [
        LossModel(survival, sector, garbles) for survival, sector in product((0.0, 0.5, 1.0), SECTORS)
    ]
    return {
        disk.after_cut(loss_model, Random(seed)).get(name) for loss_model in loss_models for seed in range(50)
    }


def test_synced_data_survives() -> None:
    """A file survives every power cut once both the file and its directory are synced."""
    assert possible_contents(*DURABLE_FILE) == {OLD}


def test_unsynced_sectors_survive_independently() -> None:
    """Any combination of the sectors of an unsynced write can survive a power cut."""
    halves = (OLD[:512], NEW[:512])
    assert possible_contents(*DURABLE_FILE, Write("a", 0, NEW)) == {
        first + second for first, second in product(halves, halves)
    }


def test_later_write_may_survive_without_an_earlier_one() -> None:
    """Unsynced writes to different sectors survive independently. Within one sector they survive only in order."""
    apart = possible_contents(*DURABLE_FILE, Write("a", 0, b"1"), Write("a", 512, b"2"))
    assert {(content[0], content[512]) for content in apart if content} == set(product(b"o1", b"o2"))
    together = possible_contents(*DURABLE_FILE, Write("a", 0, b"1"), Write("a", 1, b"2"))
    assert {content[:2] for content in together if content} == {b"oo", b"1o", b"12"}


def test_a_lost_sector_may_hold_anything() -> None:
    """A power cut may garble the bytes that were being written, but never adjacent bytes."""
    contents = possible_contents(*DURABLE_FILE, Write("a", 100, NEW[:100]), garbles=True)
    assert {content[:100] + content[200:] for content in contents if content} == {OLD[:924]}
    assert len({content[100:200] for content in contents if content}) > 10


def test_file_may_have_any_size_since_the_last_sync() -> None:
    """An unsynced file size survives independently of the data, and a hole reads as zeros."""
    contents = possible_contents(*DURABLE_FILE, Write("a", 1024, NEW[:512]), Resize("a", 10))
    assert {len(content) for content in contents if content is not None} == {10, 1024, 1536}
    assert {content[1024:] for content in contents if content} == {b"", bytes(512), NEW[:512]}


def test_truncation_is_atomic() -> None:
    """After a power cut, an unsynced truncation has taken effect either completely or not at all."""
    assert possible_contents(*DURABLE_FILE, Resize("a", 100)) == {OLD, OLD[:100]}
    assert possible_contents(*DURABLE_FILE, Resize("a", 0), Resize("a", 9)) == {OLD, b"", bytes(9)}


def test_name_is_durable_only_after_a_directory_sync() -> None:
    """Creating, renaming or removing a file is durable after a sync of the directory, not after one of the file."""
    assert possible_contents(Create("a"), Write("a", 0, OLD), Sync("a")) == {None, OLD}
    assert possible_contents(*DURABLE_FILE, Remove("a")) == {None, OLD}
    assert possible_contents(*DURABLE_FILE, Remove("a"), SyncDirectory()) == {None}
    assert possible_contents(*DURABLE_FILE, Rename("a", "b"), name="b") == {None, OLD}
    assert possible_contents(*DURABLE_FILE, Rename("a", "b"), SyncDirectory(), name="b") == {OLD}
    assert possible_contents(*DURABLE_FILE, Rename("a", "b"), SyncDirectory()) == {None}


def test_retrying_a_failed_sync_does_not_persist_the_data() -> None:
    """Data from before a failed sync stays readable, but a power cut loses it unless its page is written again."""
    failed = (*DURABLE_FILE, Write("a", 0, NEW), SyncFailed("a"))
    assert possible_contents(*failed, Sync("a")) == {OLD}
    assert possible_contents(*failed, Write("a", 1023, b"x"), Sync("a")) == {NEW[:1023] + b"x"}
    disk = Disk()
    for change in failed:
        disk.apply(change)
    assert disk.read("a") == NEW


def test_name_may_be_lost_after_a_failed_directory_sync() -> None:
    """After a failed directory sync, the next sync has no effect unless another name has changed in between."""
    failed = (Create("a"), Write("a", 0, OLD), Sync("a"), SyncDirectoryFailed())
    assert possible_contents(*failed, SyncDirectory()) == {None, OLD}
    assert possible_contents(*failed, Create("b"), SyncDirectory()) == {OLD}
