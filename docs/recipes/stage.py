"""Helpers for the demos of all recipes: they start a local cluster and programs, and clean up afterwards.

Applications need none of these helpers. The code to copy is in each recipe's own directory.
"""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

INSTALLED = Path(sys.executable).with_name("peernode")
PEERNODE = str(INSTALLED if INSTALLED.exists() else Path(__file__).resolve().parents[2] / "bin" / "peernode")
"""The command of this Python's installation, or else that of the checkout."""
PATIENCE_S = 60.0
"""The deadline of every wait. It only guards against a hang, so a loaded machine must not reach it."""
ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def end(number: int, _: object) -> None:
    """Handle a signal by exiting, which runs all cleanup. Further signals do not interrupt the cleanup."""
    for ending in ENDINGS:
        signal.signal(ending, signal.SIG_IGN)
    sys.exit(128 + number)


for ending in ENDINGS:
    signal.signal(ending, end)
for name in [name for name in os.environ if name.startswith("PEERNODE_")]:
    del os.environ[name]  # These variables refer to the user's own nodes.


@contextmanager
def nodes(count: int) -> Iterator[Path]:
    """Run the nodes n1 to n`count` during a `with` block. Yields a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="recipe-") as home:
        os.environ["PEERNODE_HOME"] = home
        try:
            command("cluster", "up", "-n", str(count))
            yield Path(home)
        finally:
            command("cluster", "down", "--purge")


def command(*arguments: str) -> str:
    """Run a peernode command and return its output. Ctrl-C does not interrupt the command."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [PEERNODE, *arguments], stdout=pipe, stderr=pipe, text=True, start_new_session=True
    ) as running:
        said, complaints = running.communicate()
    check(running.returncode == 0, f"peernode {' '.join(arguments)}: {complaints}")
    return said


class Program:
    """A running program and its output."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process, self.output = process, output

    def line(self, word: str = "") -> str:
        """Wait for the first line of output that contains this word, and return it."""

        def found() -> str:
            lines = self.output.read_text().splitlines(keepends=True)
            return next((line for line in lines if word in line and line.endswith("\n")), "")

        return until(found, f"{self.process.args!r} prints a line with {word!r}").strip()

    def kill(self) -> None:
        """Send SIGKILL to the program and its children."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


@contextmanager
def program(*arguments: object, **environment: object) -> Iterator[Program]:
    """Run a program in the recipe's directory during a `with` block."""
    with tempfile.NamedTemporaryFile() as output:
        process = subprocess.Popen(
            [str(argument) for argument in arguments],
            cwd=sys.path[0],
            env={**os.environ, **{name: str(value) for name, value in environment.items()}},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        running = Program(process, Path(output.name))
        try:
            yield running
        except SystemExit as ending:
            if isinstance(ending.code, str):  # A call of `check` has failed.
                print(f"{process.args!r} printed:", running.output.read_text(), sep="\n", file=sys.stderr)
            raise
        finally:
            running.kill()


def reserve_port() -> int:
    """Return a port for a server that starts later and sets SO_REUSEADDR.

    On Linux, a socket stays bound to the port without listening, so the kernel gives it to no other program.
    """
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port = int(holder.getsockname()[1])
        if sys.platform == "linux":
            holder.detach()  # It stays open until the demo exits.
    return port


def until[T](holds: Callable[[], T], claim: str) -> T:
    """Wait until the condition returns a true value, and return that value. The demo fails on a timeout."""
    until_s = time.monotonic() + PATIENCE_S
    while not (found := holds()):
        check(time.monotonic() < until_s, claim)
        time.sleep(0.002)
    return found


def check(holds: bool, claim: str) -> None:
    """Exit with code 1 if a claim of the recipe is false."""
    if not holds:
        sys.exit(f"check failed: {claim}")
