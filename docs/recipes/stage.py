"""The stage of all recipes: nodes of their own on this machine, programs beside them, and an end that leaves nothing.

None of it is needed to use peernode. What is worth copying stands in the other files of each recipe.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

PEERNODE = str(Path(__file__).resolve().parents[2] / "bin" / "peernode")
PATIENCE_S = 60.0
"""The deadline of every wait. It only guards against a hang, so a loaded machine must not reach it."""
ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def end(number: int, _: object) -> None:
    """Leave all blocks, and so clean up, when a signal comes; a second one does not disturb that."""
    for ending in ENDINGS:
        signal.signal(ending, signal.SIG_IGN)
    sys.exit(128 + number)


for ending in ENDINGS:
    signal.signal(ending, end)
for name in [name for name in os.environ if name.startswith("PEERNODE_")]:
    del os.environ[name]  # they speak of other nodes


@contextmanager
def nodes(count: int) -> Iterator[Path]:
    """Let n1 to n`count` run for the length of a block. Yields a folder for whatever else is needed."""
    with tempfile.TemporaryDirectory(prefix="recipe-") as home:
        os.environ["PEERNODE_HOME"] = home
        try:
            command("cluster", "up", "-n", str(count))
            yield Path(home)
        finally:
            command("cluster", "down", "--purge")


def command(*arguments: str) -> str:
    """What a command of peernode prints. It is always carried out to its end: ^C does not reach it."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [PEERNODE, *arguments], stdout=pipe, stderr=pipe, text=True, start_new_session=True
    ) as running:
        said, complaints = running.communicate()
    check(running.returncode == 0, f"peernode {' '.join(arguments)}: {complaints}")
    return said


class Program:
    """A program that runs, and what it prints."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process, self.output = process, output

    def line(self, word: str = "") -> str:
        """The first line with this word in it, as soon as it is printed."""

        def found() -> str:
            lines = self.output.read_text().splitlines(keepends=True)
            return next((line for line in lines if word in line and line.endswith("\n")), "")

        return until(found, f"{self.process.args!r} prints a line with {word!r}").strip()

    def kill(self) -> None:
        """kill -9, also of what it has started."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


@contextmanager
def program(*arguments: object, **environment: object) -> Iterator[Program]:
    """Run a program, in the folder of the recipe, for the length of a block."""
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
            if isinstance(ending.code, str):  # a claim does not hold: see `check`
                print(f"{process.args!r} has printed:", running.output.read_text(), sep="\n", file=sys.stderr)
            raise
        finally:
            running.kill()


def until(holds: Callable[[], T], claim: str) -> T:
    """Wait until this is so, and return it. If it does not come true the recipe has failed."""
    until_s = time.monotonic() + PATIENCE_S
    while not (found := holds()):
        check(time.monotonic() < until_s, claim)
        time.sleep(0.002)
    return found


def check(holds: bool, claim: str) -> None:
    """End with exit code 1 if something that a recipe claims is not so."""
    if not holds:
        sys.exit(f"this does not hold: {claim}")
