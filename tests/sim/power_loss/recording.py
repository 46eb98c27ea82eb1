"""Records with strace the system calls that the real store makes through Python's own SQLite.

With strace, neither peernode nor SQLite is changed, replaced or rebuilt, and the recording shows what reached the
kernel. A custom VFS (ctypes, apsw) would need the exact library that Python's `sqlite3` uses, which may be linked
statically. A preloaded library needs a compiler and misses statically linked code.

strace cannot see writes through a memory mapping. SQLite has one, the wal-index (`-shm`), which the first
connection to a database rebuilds from the WAL. The disk model therefore omits that file, and cuts.py tries various
garbage in its place. Any other gap in the recording is an error: a shared writable mapping of another file, a call
that the disk model does not support, or two overlapping calls. After each process exits, the recorded steps must
reproduce the real files exactly.
"""

import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...e2e.harness.system_calls import Call, read_calls, sqlite_sync_call
from .disk import (
    Change,
    Create,
    Disk,
    Remove,
    Rename,
    Resize,
    Sync,
    SyncDirectory,
    SyncDirectoryFailed,
    SyncFailed,
    Write,
)
from .plan import Plan
from .workload import (
    ACKNOWLEDGED,
    DATABASE,
    EXIT_STORE_FAILED,
    INDEX,
    SQLITE_SYNC,
    STORE,
    Case,
    FailedCall,
    Fault,
)

ROOT = Path(__file__).parents[3]
CALLS = (
    "open,openat,openat2,creat,lseek,write,writev,pwrite64,pwritev,pwritev2,truncate,ftruncate,fallocate,fsync,fdatasync,"
    "sync_file_range,msync,mmap,rename,renameat,renameat2,unlink,unlinkat,link,linkat,sendfile,splice,copy_file_range"
)
CALL_NUMBER_MAX = 65_000
"""A use of a system call that strace can count to, but that no process run reaches."""
WRITE_BYTES_MAX = 1 << 24
"""The longest write that strace prints in full. A longer one is truncated and raises `NotModelled`."""


class NotModelled(Exception):
    """Raised when the recorded process does something that the disk model in disk.py cannot represent."""


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """A recorded step: the store acknowledged that all commits up to `commit` are durable."""

    commit: int


Step = Change | Acknowledged


@dataclass(frozen=True)
class Recording:
    """All file changes and acknowledgements of one store, in order, starting from an empty directory."""

    case: Case
    steps: tuple[Step, ...]
    exits: tuple[str, ...]
    """How each process run of the store ended: `done`, `killed` or `broken`."""
    indexes: tuple[bytes, ...]
    """Copies of the wal-index file, each of which was valid when it was taken."""
    calls: dict[FailedCall, str]
    """The file of each sync and each `pwrite64`, in order, by the fault that would make that call fail."""

    @cached_property
    def plan(self) -> Plan:
        return self.case.plan

    @cached_property
    def durability_points(self) -> list[int]:
        """The indexes of all sync and acknowledgement steps. Power cuts next to them find the most bugs."""
        step_types = (Sync, SyncFailed, SyncDirectory, SyncDirectoryFailed, Acknowledged)
        return [number for number, step in enumerate(self.steps) if isinstance(step, step_types)]


def record(case: Case, directory: Path) -> Recording:
    """Run each process of `case` under strace and return the recording. Raises `NotModelled` if it has gaps."""
    directory = directory.resolve()
    directory.mkdir()
    parser, exits, trace = TraceParser(directory), list[str](), directory / "trace"
    for number, process_run in enumerate(case.process_runs):
        arguments = [msgspec.json.encode(case).decode(), str(number), str(directory)]
        exits.append(run_traced(trace, process_run.fault, arguments))
        parser.read(trace, number)
        parser.check_complete()
    indexes = tuple(path.read_bytes() for path in sorted(directory.glob("index-*")))
    shutil.rmtree(directory)
    return Recording(case, tuple(parser.steps), tuple(exits), indexes, parser.calls)


def cases_that_fail(case: Case, life: int, directory: Path) -> list[tuple[Case, str]]:
    """Return a variant of `case` for each write and sync of process run `life`, with the file for which it fails."""
    never = FailedCall(life, "fsync", CALL_NUMBER_MAX)
    calls = record(replace(case, failed_call=never), directory).calls
    return [(replace(case, failed_call=call), name) for call, name in calls.items() if call.life == life]


def run_traced(trace: Path, fault: Fault | None, arguments: list[str]) -> str:
    """Run one store process under strace, and return `done`, `killed` or `broken`.

    A seccomp filter makes tracing cheap but disables fault injection, so it is used only without a fault.
    """
    faults = (
        [
            f"--inject={actual_call(fault.call)}:{fault.action}:when={fault.when}..{fault.when + fault.count - 1}"
        ]
        if fault
        else ["--seccomp-bpf"]
    )
    calls = ",".join(f"?{call}" for call in CALLS.split(","))
    strace = ["strace", "-f", "-y", "-xx", "-s", str(WRITE_BYTES_MAX), f"--trace={calls}", *faults]
    process = [sys.executable, "-m", f"{__package__}.workload", *arguments]
    done = subprocess.run(
        [*strace, "-o", str(trace), *process], cwd=ROOT, capture_output=True, text=True, check=False
    )
    end = {0: "done", -signal.SIGKILL: "killed", EXIT_STORE_FAILED: "broken"}.get(done.returncode)
    if end is None or (end != "done" and fault is None):
        raise RuntimeError(f"the recorded process ended with {done.returncode}: {done.stderr}")
    return end


def actual_call(call: str) -> str:
    """Return the system call into which a fault must be injected for this build of SQLite.

    SQLite syncs with `fdatasync`, but a build without HAVE_FDATASYNC calls `fsync` instead.
    """
    return sqlite_sync_call() if call == SQLITE_SYNC else call


# Parsing system calls into steps

HEX = r"[\\x0-9a-f]*"
FILE = rf"(?P<fd>\d+)<{HEX}>"
NAME = rf'(?:AT_FDCWD<{HEX}>, )?"{HEX}"'
RESULT = r"\) += (?P<result>-?\w+|\?)"
OPEN = re.compile(rf"{NAME}, (?P<flags>[A-Z_|]+).*{RESULT}")
SEEK = re.compile(rf"{FILE}, .*{RESULT}")
WRITE = re.compile(rf'{FILE}, "(?P<data>{HEX})"(?P<more>\.*), \d+(?:, (?P<offset>\d+))?{RESULT}')
RESIZE = re.compile(rf"{FILE}, (?P<size>\d+){RESULT}")
SYNC = re.compile(rf"{FILE}{RESULT}")
REMOVE = re.compile(rf"{NAME}(?:, 0)?{RESULT}")
RENAME = re.compile(rf'"{HEX}", "(?P<to>{HEX})"{RESULT}')
MAP = re.compile(rf"\w+, \d+, (?P<flags>[A-Z_|]+, [A-Z_|]+), {FILE}.*{RESULT}")
PATTERNS = {
    "open": OPEN,
    "openat": OPEN,
    "lseek": SEEK,
    "write": WRITE,
    "pwrite64": WRITE,
    "ftruncate": RESIZE,
    "fsync": SYNC,
    "fdatasync": SYNC,
    "unlink": REMOVE,
    "unlinkat": REMOVE,
    "rename": RENAME,
    "mmap": MAP,
}
"""The strace pattern of each supported system call. Some builds of SQLite use `lseek` before `write`."""


class TraceParser:
    """Parses the strace output of successive processes that use one directory into a list of steps."""

    def __init__(self, directory: Path) -> None:
        self.steps: list[Step] = []
        self.calls: dict[FailedCall, str] = {}
        self._directory = directory
        self._path = re.compile(re.escape(hexed(f"{directory}/")) + HEX)
        self._disk = Disk()
        self._positions: dict[str, int] = {}
        """The current offset of each open file, by file descriptor."""

    def read(self, trace: Path, life: int = 0) -> None:
        ended, uses = -1, Counter[str]()
        for call in sorted(read_calls(trace), key=lambda call: call.began):
            uses[call.name] += 1
            path_match = self._path.search(call.text)
            name = self._name(path_match[0]) if path_match else ""
            if name != ACKNOWLEDGED and (not name.startswith(STORE) or name == INDEX):
                continue
            if call.began < ended:
                raise NotModelled(f"two calls overlap; the later one: {call.name}({call.text[:300]}")
            ended = call.ended
            if call.name in ("pwrite64", "fsync", "fdatasync"):
                self.calls[FailedCall(life, call.name, uses[call.name])] = name
            step = self._step(call, name)
            if step is not None:
                self.steps.append(step)
                if not isinstance(step, Acknowledged):
                    self._disk.apply(step)

    def check_complete(self) -> None:
        """Raise `NotModelled` unless the recorded steps reproduce the real files."""
        for path in (self._directory / STORE).iterdir():
            name = str(path.relative_to(self._directory))
            if name != INDEX and path.read_bytes() != self._disk.read(name):
                raise NotModelled(f"{name} was changed by something that is not in the trace")

    def _step(self, call: Call, name: str) -> Step | None:
        match = pattern.match(call.text) if (pattern := PATTERNS.get(call.name)) else None
        if match is None:
            raise NotModelled(f"{call.name}({call.text[:300]}")
        # The call failed, or the process was killed during it.
        if match["result"] == "?" or match["result"].startswith("-"):
            return sync_failed(name) if match.re is SYNC and match["result"] != "?" else None
        if name == ACKNOWLEDGED:
            return Acknowledged(int(unhexed(match["data"]))) if match.re is WRITE else None
        return self._change(match, name)

    def _change(self, match: re.Match[str], name: str) -> Change | None:
        if match.re is OPEN:
            return self._opened(name, match["flags"].split("|"))
        elif match.re is SEEK:
            self._positions[match["fd"]] = int(match["result"])
        elif match.re is WRITE:
            return self._written(name, match)
        elif match.re is RESIZE:
            return Resize(name, int(match["size"]))
        elif match.re is SYNC:
            return SyncDirectory() if name == STORE else Sync(name)
        elif match.re is REMOVE:
            return Remove(name)
        elif match.re is RENAME:
            return Rename(name, self._name(match["to"]))
        elif "PROT_WRITE" in match["flags"] and "MAP_SHARED" in match["flags"]:
            raise NotModelled(f"{name} is written through a mapping")
        return None

    def _opened(self, name: str, flags: list[str]) -> Change | None:
        if "O_CREAT" in flags and not self._disk.has(name):
            return Create(name)
        return Resize(name, 0) if "O_TRUNC" in flags else None

    def _written(self, name: str, match: re.Match[str]) -> Write:
        if match["more"]:
            raise NotModelled(f"a write of more than {WRITE_BYTES_MAX} bytes")
        data = unhexed(match["data"])[: int(match["result"])]
        if match["offset"] is not None:
            return Write(name, int(match["offset"]), data)
        offset = self._positions.get(match["fd"], 0)
        self._positions[match["fd"]] = offset + len(data)
        return Write(name, offset, data)

    def _name(self, text: str) -> str:
        return str(Path(unhexed(text).decode()).relative_to(self._directory))


def sync_failed(name: str) -> SyncFailed | SyncDirectoryFailed:
    return SyncDirectoryFailed() if name == STORE else SyncFailed(name)


def hexed(text: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in text.encode())


def unhexed(text: str) -> bytes:
    return bytes.fromhex(text.encode().translate(None, b"\\x").decode())  # five times as fast as str.replace


def failed_syncs(case: Case, life: int, directory: Path) -> list[tuple[Case, str]]:
    cases = cases_that_fail(case, life, directory / "recording")
    return [(case, name) for case, name in cases if case.failed_call.call != "pwrite64"]


def failed_checkpoints(case: Case, directory: Path) -> list[tuple[Case, str]]:
    _creation, *checkpoints = (
        it for it in failed_syncs(case, 0, directory) if it[1] == f"{STORE}/{DATABASE}"
    )
    assert checkpoints
    return checkpoints
