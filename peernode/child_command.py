"""Runs the command given after `--`, and terminates its process tree when its watch, lock or bridge ends.

Descendants are found by their parent pids and by a tag in an environment variable, which even daemonized processes
inherit. A process escapes only if it both detaches and clears its environment. This requires Linux's /proc; on
other systems only the command itself is terminated.
"""

import math
import os
import select
import shutil
import signal
import socket
import stat
import struct
import subprocess
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from io import FileIO
from math import inf
from pathlib import Path
from threading import Thread
from types import FrameType
from typing import IO, Any, NamedTuple

import click

from .client import Lease, PeernodeError
from .system.boot_clock import WAKE_CHECK_S, boot_time_s
from .system.service_manager import child_environment, is_service

PIPE_BYTES = 1 << 16
STDERR_TAIL_BYTES = 4096
OUTPUT_WAIT_S = 0.5
"""How long after a command's exit to wait for the end of an output, which a background process may keep open."""
READER_SCRIPT = "exec 3<&0 4<&1 >/dev/null; (read -r line <&3; exec cat <&4) &"
"""Waits in the background for the end of its standard input, and then empties the pipe that is its descriptor 1."""
GRACE_S = 5.0
"""How long a command may take to exit after SIGTERM before it is killed."""
LEASE_GRACE_S = 0.25
"""The time between SIGTERM and SIGKILL for a failover writer, and for any command whose lease has ended already."""
WATCHDOG_MESSAGE = struct.Struct("qd24s")
"""The pid of a command, its deadline, and the tag of its process tree."""
POLL_S = 0.02
PROC_DIR = Path("/proc")
PID_LIMIT = 1 << 22
"""The upper bound of Linux pids. The kernel assigns them in ascending order, and wraps around at or below it."""
TAGS_VARIABLE = "PEERNODE_MARKS"
"""The environment variable with the tags of all process trees that a process belongs to. Trees can be nested."""
TERMINATION_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class ProcessTree:
    """A command and all its descendant processes. `pid` is None until the command has started."""

    def __init__(self) -> None:
        self.tag = os.urandom(12).hex()
        self.pid: int | None = None

    def start(
        self, command: list[str], variables: Mapping[str, object], **pipes: Any
    ) -> subprocess.Popen[bytes]:
        """Run the command, with these variables added to the environment. Raises PeernodeError if it cannot start."""
        tags = f"{os.environ.get(TAGS_VARIABLE, '')} {self.tag}".strip()
        added = {name: str(value) for name, value in variables.items()}
        try:
            env = {**child_environment(), **added, TAGS_VARIABLE: tags}
            process = subprocess.Popen(command, env=env, **pipes)
        except OSError as error:
            raise cannot_run_error(command, error.strerror) from None
        self.pid = process.pid
        return process

    def terminate(
        self, grace_s: float, sleep: Callable[[float], object] = time.sleep, known: Collection[int] = ()
    ) -> bool:
        """Send SIGTERM to the whole tree, then SIGKILL after `grace_s`. Return whether SIGKILL was needed.

        `known` has further pids of the tree. `sleep` is called to wait between checks. A signal handler may call
        this method.
        """
        is_overdue = False
        until_s = boot_time_s() + grace_s
        signalled: set[int] = set()
        forbidden: set[int] = set()
        pids = set(known)  # a process stays in the tree when the signal has ended its parent
        while pids := running_pids(self.tag, self.pid, pids) - forbidden:
            is_overdue = boot_time_s() >= until_s
            # Parents come first, or a shell whose child has ended would go on to its next line.
            due = pids if is_overdue else pids - signalled
            for pid in sorted(due, key=lambda candidate: (candidate - (self.pid or 0)) % PID_LIMIT):
                try:
                    os.kill(pid, signal.SIGKILL if is_overdue else signal.SIGTERM)
                except ProcessLookupError:
                    pass
                except PermissionError:  # the process changed its user, as with sudo
                    forbidden.add(pid)
            if is_overdue and not PROC_DIR.exists():
                break
            signalled |= pids
            sleep(POLL_S)
        return is_overdue


def check_command(command: list[str]) -> None:
    """Raise PeernodeError if the command's executable cannot be found, to fail before it is needed."""
    if command and shutil.which(command[0]) is None:
        raise cannot_run_error(command, "there is no such program")


def cannot_run_error(command: list[str], reason: str | None) -> PeernodeError:
    usage = f"{click.get_current_context().command_path} ... -- CMD"
    hint = f"check the program's path and permissions; usage: {usage}"
    return PeernodeError(f"cannot run {command[0]}: {reason}", code="invalid", hint=hint)


def running_pids(tag: str, root_pid: int | None, known: Collection[int] = ()) -> set[int]:
    """Return the live pids of a tree: `root_pid`, `known`, processes whose environment has `tag`, and descendants."""
    if not PROC_DIR.exists():
        return {root_pid} if root_pid is not None else set()
    parents: dict[int, int] = {}
    pids: set[int] = set()
    for pid in [int(entry.name) for entry in PROC_DIR.iterdir() if entry.name.isdecimal()]:
        with suppress(OSError):  # the process has exited, or belongs to another user
            state, parent, *_ = (PROC_DIR / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
            if state not in b"ZX":
                parents[pid] = int(parent)
                pids |= {pid} if pid == root_pid or pid in known else set()
                pids |= {pid} if tag.encode() in (PROC_DIR / f"{pid}/environ").read_bytes() else set()
    while children := {pid for pid, parent in parents.items() if parent in pids} - pids:
        pids |= children
    return pids


# Commands run by a watch


def run_to_completion(
    command: list[str], variables: Mapping[str, object], stdin: bytes = b"", kill_after_s: float = inf
) -> subprocess.CompletedProcess[bytes]:
    """Run a command until it exits, with `variables` added to its environment.

    The command is terminated after `kill_after_s`, or when this process receives a termination signal. Raises
    PeernodeError if it cannot start.
    """
    with supervised(command, variables, stdin=subprocess.PIPE) as (process, tree):
        try:
            process.communicate(stdin, None if kill_after_s == inf else kill_after_s)
        except subprocess.TimeoutExpired:
            tree.terminate(GRACE_S)
            return subprocess.CompletedProcess(command, process.poll() or -signal.SIGTERM)
    return subprocess.CompletedProcess(command, process.returncode)


class Captured(NamedTuple):
    """The result of `run_capturing`. `exit_code` is None if the command could not be killed."""

    exit_code: int | None
    stdout: bytes
    stderr: bytes
    is_overdue: bool


def run_capturing(
    command: list[str],
    variables: Mapping[str, object],
    stdin: bytes,
    stdout_bytes_max: int,
    kill_after_s: float = inf,
) -> Captured:
    """Run a command until it exits, and capture the start of its stdout and the end of its stderr.

    `variables` are added to its environment, and a termination signal to this process terminates it. Its stderr is
    also copied to this process's, for as long as any process that the command has left behind writes to it.

    After `kill_after_s`, a command that still runs is terminated with all its descendants. If it has exited, its
    background processes are left alone.
    """
    tail, deadline_s = deque[int](maxlen=STDERR_TAIL_BYTES), time.monotonic() + kill_after_s
    with supervised(
        command, variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as (process, tree):
        assert process.stdout is not None and process.stderr is not None
        pipe_inode = os.fstat(process.stdout.fileno()).st_ino
        copier_ended, copier_runs = map(FileIO, os.pipe(), "rw", strict=False)
        errors = FileIO(os.dup(process.stderr.fileno()))
        copier = Thread(target=_pass_on, args=(errors, tail, copier_runs), daemon=True)
        copier.start()
        Thread(target=_feed, args=(process.stdin, stdin), daemon=True).start()
        output = _read_until_exit(process, stdout_bytes_max, deadline_s)
        with suppress(subprocess.TimeoutExpired):
            process.wait(None if deadline_s == inf else deadline_s - time.monotonic())
        is_overdue = process.returncode is None
        _leave_reader(process.stdout)
        if is_overdue:
            killer = Thread(
                target=tree.terminate, args=(GRACE_S, time.sleep, _writers_of(pipe_inode)), daemon=True
            )
            killer.start()
            killer.join(2 * GRACE_S)  # a process that waits for a broken disk survives SIGKILL
    copier.join(OUTPUT_WAIT_S)
    with copier_ended:
        _leave_reader(process.stderr, copier_ended)
    return Captured(process.poll(), output, bytes(tail.copy()), is_overdue)


def _read_until_exit(process: subprocess.Popen[bytes], bytes_max: int, deadline_s: float) -> bytes:
    """Read a command's output until it ends, exits or reaches its deadline, and return the first `bytes_max` bytes.

    After the exit, reading continues for `OUTPUT_WAIT_S`, and a last read takes what is left in the pipe.
    """
    assert process.stdout is not None
    output, is_last = b"", False
    while not is_last:
        if process.poll() is not None:
            deadline_s = min(deadline_s, time.monotonic() + OUTPUT_WAIT_S)
        is_last = time.monotonic() >= deadline_s
        if select.select([process.stdout], [], [], OUTPUT_WAIT_S / 5)[0]:
            if not (chunk := os.read(process.stdout.fileno(), bytes_max)):
                break
            output += chunk[: bytes_max - len(output)]
    return output


def _leave_reader(pipe: IO[bytes], go_ahead: IO[bytes] | int = subprocess.DEVNULL) -> None:
    """Close a pipe. If a background process still writes to it, first start a process that discards the rest.

    The writer then neither blocks nor dies of SIGPIPE, even after this process has exited. The reader begins once
    `go_ahead` has reached its end, and exits with the last writer.
    """
    poller = select.poll()
    poller.register(pipe, select.POLLHUP)
    with pipe, suppress(OSError):  # no process can be started
        if not poller.poll(0):
            subprocess.call(
                READER_SCRIPT,
                shell=True,
                stdin=go_ahead,
                stdout=pipe,
                stderr=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )


def _writers_of(pipe_inode: int) -> set[int]:
    """Return the processes of this session that have a pipe open for writing."""
    writers, target = set(), Path(f"pipe:[{pipe_inode}]")
    for directory in PROC_DIR.glob("[0-9]*"):
        with suppress(OSError):  # the process has exited, or belongs to another user
            if os.getsid(pid := int(directory.name)) == os.getsid(0):
                for link in (directory / "fd").iterdir():
                    with suppress(FileNotFoundError):
                        if link.readlink() == target and link.lstat().st_mode & stat.S_IWUSR:
                            writers.add(pid)
    return writers


def _feed(pipe: IO[bytes], data: bytes) -> None:
    with suppress(BrokenPipeError), pipe:
        pipe.write(data)


def _pass_on(pipe: IO[bytes], tail: deque[int], held: IO[bytes]) -> None:
    """Copy a pipe to standard error, keep its end in `tail`, and finally close `held`."""
    with pipe, held:
        while chunk := os.read(pipe.fileno(), PIPE_BYTES):
            tail.extend(chunk[-STDERR_TAIL_BYTES:])
            with suppress(OSError):  # a closed standard error must not block the command
                os.write(2, chunk)


@contextmanager
def supervised(
    command: list[str], variables: Mapping[str, object], **pipes: int
) -> Iterator[tuple[subprocess.Popen[bytes], ProcessTree]]:
    """Start a command, and terminate it first if this process receives a termination signal during the block.

    If this process runs as a service, the command gets its own process group, so that a `kill 0` in it spares this
    process. Otherwise it stays in this group, because it may need the terminal, or a supervisor's signal to the
    group.
    """
    process_tree, group = ProcessTree(), 0 if is_service() else None
    with terminate_on_signal(process_tree) as early:
        process = process_tree.start(command, variables, process_group=group, **pipes)
        if early:
            signal.raise_signal(early.pop())
        yield process, process_tree


@contextmanager
def terminate_on_signal(process_tree: ProcessTree) -> Iterator[list[int]]:
    """During the block, handle a termination signal by stopping `process_tree` and then re-raising it.

    Yields a list that collects the signals received before the command started. A second signal skips the grace
    period.
    """
    previous_handlers = {int(signum): signal.getsignal(signum) for signum in TERMINATION_SIGNALS}
    early: list[int] = []
    grace_s = [GRACE_S]

    def end(signum: int, _: FrameType | None) -> None:
        if process_tree.pid is None:
            early.append(signum)
            return
        process_tree.terminate(grace_s.pop() if grace_s else 0)
        signal.signal(signum, previous_handlers[signum])
        signal.raise_signal(signum)

    handled = [signum for signum, handler in previous_handlers.items() if handler is not signal.SIG_IGN]
    for signum in handled:
        signal.signal(signum, end)
    try:
        yield early
    finally:
        for signum in handled:
            signal.signal(signum, previous_handlers[signum])


# Commands run under a lock, for a job or for a service registration


class CommandWatchdog:
    """A handle to a watchdog process, which terminates a command if this process is killed or stalls."""

    def __init__(self, channel: socket.socket, process_tree: ProcessTree) -> None:
        self._socket, self._process_tree = channel, process_tree

    def set_deadline(self, until_s: float = math.inf) -> None:
        """Send the watchdog the command's pid, and the `boot_time_s` by which the command must have exited."""
        tree = self._process_tree
        with suppress(OSError):  # the watchdog has already fired
            self._socket.send(
                WATCHDOG_MESSAGE.pack(tree.pid or 0, until_s, tree.tag.encode()), socket.MSG_DONTWAIT
            )

    @contextmanager
    def guarding(self, process_tree: ProcessTree) -> Iterator[None]:
        """Have the watchdog terminate another process tree instead, if this process dies during the block."""
        previous, self._process_tree = self._process_tree, process_tree
        self.set_deadline()
        try:
            yield
        finally:
            self._process_tree = previous
            self.set_deadline()

    @property
    def has_fired(self) -> bool:
        return bool(select.select([self._socket], [], [], 0)[0])

    def wait(self) -> bool:
        """Wait until the watchdog has fired and exited. Return whether it found a process to terminate."""
        has_terminated = False
        with suppress(ConnectionResetError):  # the watchdog has left a deadline unread
            while self._socket.recv(1):
                has_terminated = True
        return has_terminated


@contextmanager
def watchdog_for(process_tree: ProcessTree, grace_s: float = LEASE_GRACE_S) -> Iterator[CommandWatchdog]:
    """Run a watchdog process for `process_tree` during the block. This forks, so call it before starting threads.

    The watchdog sends SIGTERM `grace_s` before its deadline, and SIGKILL at the deadline.
    """
    parent_end, child_end = socket.socketpair()
    watchdog_pid = os.fork()
    if watchdog_pid == 0:
        try:
            parent_end.close()
            run_watchdog(child_end, process_tree, grace_s)
        finally:
            os._exit(0)
    child_end.close()
    try:
        yield CommandWatchdog(parent_end, process_tree)
    finally:
        os.kill(watchdog_pid, signal.SIGKILL)
        os.waitpid(watchdog_pid, 0)
        parent_end.close()


def run_watchdog(channel: socket.socket, process_tree: ProcessTree, grace_s: float) -> None:
    """Run the watchdog loop: terminate `process_tree` by its deadline, or as soon as the parent dies.

    The parent's death closes the other end of `channel`, which the command does not inherit.
    """
    os.setsid()  # signals from the terminal must not reach the watchdog
    for signum in TERMINATION_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(devnull, fd)
    lease = Lease("watchdog", math.inf, 0, 0.0)  # mirrors the parent's, which a forked process cannot use
    while await_parent(channel, lease, grace_s):
        if not (message := channel.recv(WATCHDOG_MESSAGE.size, socket.MSG_WAITALL)):
            process_tree.terminate(0)
            return
        pid, lease.until_s, tag = WATCHDOG_MESSAGE.unpack(message)
        process_tree.pid, process_tree.tag = pid or None, tag.decode()
    if running_pids(process_tree.tag, process_tree.pid):
        with suppress(OSError):  # the parent has just died
            channel.send(b"!")
        left_s = lease.left_s
        process_tree.terminate(left_s if left_s > 0 else LEASE_GRACE_S)


def await_parent(channel: socket.socket, lease: Lease, grace_s: float) -> bool:
    """Wait until `channel` is readable. Return False instead if only `grace_s` of `lease` is left."""
    while True:
        due_s = max(0.0, lease.left_s - grace_s)
        if select.select([channel], [], [], None if due_s == math.inf else min(due_s, WAKE_CHECK_S))[0]:
            return True
        if due_s == 0:
            return False


class SignalForwarder:
    """Forwards termination signals to the child command, so that the lock stays held until it exits.

    The signals in `delayed` are kept back until `release` is called.
    """

    def __init__(self, delayed: Collection[int] = ()) -> None:
        self._delayed = delayed
        self._child: subprocess.Popen[bytes] | None = None
        self.received: list[int] = []
        self._previous_handlers: dict[int, object] = {}

    def __enter__(self) -> SignalForwarder:
        for signum in TERMINATION_SIGNALS:
            if signal.getsignal(signum) is not signal.SIG_IGN:  # under nohup the command ignores it, too
                self._previous_handlers[signum] = signal.signal(signum, self._forward)
        return self

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, handler)  # type: ignore[arg-type]

    def forward_to(self, child: subprocess.Popen[bytes]) -> None:
        """Start forwarding signals to `child`, including those received while it was starting."""
        self._child = child
        for signum in self.received:
            if signum not in self._delayed:
                child.send_signal(signum)

    def release(self) -> None:
        """Forward the signals that were kept back, and all later ones at once."""
        delayed, self._delayed = self._delayed, ()
        for signum in set(self.received).intersection(delayed):
            self._send(signum)

    def _forward(self, signum: int, _: FrameType | None) -> None:
        self.received.append(signum)
        if signum not in self._delayed:
            self._send(signum)

    def _send(self, signum: int) -> None:
        if self._child is not None and (signum != signal.SIGINT or not is_in_foreground()):
            self._child.send_signal(signum)


def is_in_foreground() -> bool:
    """Return whether this process is in the terminal's foreground group, so that ^C also reaches its child."""
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


def shell_exit_code(code: int) -> int:
    return 128 - code if code < 0 else code
