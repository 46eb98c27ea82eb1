"""Tests the parsing of strace output into steps, and that no unsupported call is silently ignored."""

from pathlib import Path

import pytest

from .disk import Create, Resize, Sync, SyncDirectory, SyncDirectoryFailed, SyncFailed, Write
from .recording import Acknowledged, NotModelled, Step, TraceParser, hexed
from .workload import ACKNOWLEDGED, INDEX

DIRECTORY = Path("/made/up")
NAMES = {"store": "store", "a": "store/a", "index": INDEX, "told": ACKNOWLEDGED}


def steps_of(trace: Path, *calls: str, thread: int = 7) -> list[Step]:
    """Write `calls` to a trace file and return the parsed steps. Keys of `NAMES` are placeholders for paths."""
    paths = {short: hexed(str(DIRECTORY / name)) for short, name in NAMES.items()}
    lines = [call.format_map(paths) for call in calls]
    trace.write_text("".join(line if line[0].isdigit() else f"{thread} {line}\n" for line in lines))
    parser = TraceParser(DIRECTORY)
    parser.read(trace)
    return parser.steps


OPENED = 'openat(AT_FDCWD<\\x2f>, "{a}", O_RDWR|O_CREAT|O_CLOEXEC, 0644) = 3<{a}>'


def test_calls_become_steps(tmp_path: Path) -> None:
    """System calls become steps in order. Read-only and failed calls are skipped, except for failed syncs."""
    steps = steps_of(
        tmp_path / "trace",
        OPENED,
        OPENED,
        'pwrite64(3<{a}>, "\\x61\\x62", 2, 10) = 2',
        'pwrite64(3<{a}>, "\\x61\\x62", 2, 20) = -1 ENOSPC (No space left on device) (INJECTED)',
        "fdatasync(3<{a}>) = 0",
        "fdatasync(3<{a}>) = -1 EIO (Input/output error) (INJECTED)",
        "fdatasync(4<{store}>) = 0",
        "fsync(4<{store}>) = -1 EIO (Input/output error) (INJECTED)",
        "ftruncate(3<{a}>, 5) = 0",
        'write(5<{told}>, "\\x31\\x32\\x0a", 3) = 3',
        "mmap(NULL, 4096, PROT_READ|PROT_WRITE, MAP_SHARED, 6<{index}>, 0) = 0x7f00",
        "fdatasync(3<{a}>) = ?",
    )
    name = "store/a"
    assert steps == [
        Create(name),
        Write(name, 10, b"ab"),
        Sync(name),
        SyncFailed(name),
        SyncDirectory(),
        SyncDirectoryFailed(),
        Resize(name, 5),
        Acknowledged(12),
    ]


def test_short_write_records_only_the_written_bytes(tmp_path: Path) -> None:
    """A short write records only the bytes written, even with `lseek` and `write`, as some SQLite builds use."""
    steps = steps_of(
        tmp_path / "trace",
        OPENED,
        "lseek(3<{a}>, 100, SEEK_SET) = 100",
        'write(3<{a}>, "\\x61\\x62\\x63", 3) = 2',
        'write(3<{a}>, "\\x63", 1) = 1',
    )
    assert steps[1:] == [Write("store/a", 100, b"ab"), Write("store/a", 102, b"c")]


@pytest.mark.parametrize(
    "call",
    [
        "fallocate(3<{a}>, 0, 0, 4096) = 0",
        "mmap(NULL, 4096, PROT_READ|PROT_WRITE, MAP_SHARED, 3<{a}>, 0) = 0x7f00",
        'pwrite64(3<{a}>, "\\x61"..., 9000, 0) = 9000',
    ],
    ids=["unknown", "mapped", "cut-off"],
)
def test_unsupported_call_is_rejected(tmp_path: Path, call: str) -> None:
    """An unsupported call raises `NotModelled`, because an incomplete recording would prove nothing."""
    with pytest.raises(NotModelled):
        steps_of(tmp_path / "trace", OPENED, call)


def test_a_call_that_strace_prints_in_two_parts_is_one_step(tmp_path: Path) -> None:
    """strace splits a call when another thread makes one meanwhile, even on an unrelated file."""
    steps = steps_of(
        tmp_path / "trace",
        OPENED,
        'pwrite64(3<{a}>, "\\x61", 1, 0 <unfinished ...>',
        "8 lseek(9<{index}>, 0, SEEK_CUR) = 0\n",
        "<... pwrite64 resumed>)           = 1",
    )
    assert steps[1:] == [Write("store/a", 0, b"a")]


def test_overlapping_calls_are_rejected(tmp_path: Path) -> None:
    """Overlapping system calls raise `NotModelled`, because their order is unknown."""
    with pytest.raises(NotModelled):
        steps_of(
            tmp_path / "trace",
            OPENED,
            "fdatasync(3<{a}> <unfinished ...>",
            '8 pwrite64(3<{a}>, "\\x61", 1, 0) = 1\n',
            "<... fdatasync resumed>) = 0",
        )
