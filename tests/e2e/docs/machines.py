"""Runs the examples of a guide on two machines, each with its own daemon, peernode home and working directory.

An example is a command in a code block, fenced or indented, or a command in the text that begins with `peernode` or
`sqlite3`. In a block with `$ ` prompts, the other lines are the expected output, which test_readme.py explains. A
block without prompts has a command on each line, or else is the content of a file. `console` blocks are left to
test_readme.py, which runs them all.

A test opens its sections with `examples_in`, takes each example by its first words, and gives it to a machine. The
test fails if one is left over. `check_sections` fails if the page has examples in a section without a test.
"""

import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, daemons_in, environment
from .examples import ROOT, Block, Step, matches, steps_of

PARTS = re.compile(
    r"^#+ (?P<heading>.*)"
    r"|^ *```(?P<language>.*)\n(?P<fenced>(?:.*\n)*?) *```"
    r"|(?<=\n\n)(?P<indented>(?:(?: {4}|\t).*\n)+)"
    r"|`(?P<inline>[^`]+)`",
    re.MULTILINE,
)
INLINE_COMMAND = re.compile(r"peernode (?!files$)|sqlite3 ")
"""Matches the commands in the text. `peernode files` alone only names one."""
PEERNODE = f"""#!/bin/sh
[ -z "${{PATCHES:-}}" ] || PYTHONPATH='{ROOT}' exec '{sys.executable}' -P -m tests.e2e.bridges.mutants "$PATCHES" "$@"
exec '{sys.executable}' -P -m peernode "$@"
"""
"""The `peernode` on a machine's PATH. The variable PATCHES names functions of tests/e2e/bridges/mutants.py."""


def parse_examples(text: str) -> dict[str, list[Step]]:
    """Return the examples of a page by their nearest heading. A section's repeated inline commands count once."""
    sections: dict[str, list[Step]] = {}
    heading = ""
    for part in PARTS.finditer(text):
        heading, steps = part["heading"] or heading, []
        if (block := part["fenced"] or part["indented"]) and part["language"] != "console":
            lines = textwrap.dedent(block).splitlines()
            has_prompts = lines[0].startswith("$ ")
            steps = steps_of(Block("", lines)) if has_prompts else [Step(it, []) for it in lines]
        elif INLINE_COMMAND.match(inline := " ".join((part["inline"] or "").split())):
            steps = [Step(inline, [])] * all(it.command != inline for it in sections.get(heading, ()))
        if steps:
            sections.setdefault(heading, []).extend(steps)
    return sections


def check_sections(page: str, tested: Iterable[str]) -> None:
    """Fail unless `tested` has exactly the headings of `page` that have examples."""
    assert sorted(parse_examples((ROOT / page).read_text())) == sorted(tested)


class Examples:
    """The examples that a test has yet to take, in the order of the page."""

    def __init__(self, steps: list[Step]) -> None:
        self.remaining = steps

    def take(self, start: str, replacing: dict[str, str] | None = None) -> Step:
        """Remove and return the first example that begins with `start`.

        `replacing` maps regular expressions to their replacements in the command and its output: an address to the
        test's own, or a value that varies to `...`.
        """
        step = next((it for it in self.remaining if it.command.startswith(start)), None)
        assert step, f"no remaining example begins with {start!r}: {self.remaining}"
        self.remaining.remove(step)
        lines = [step.command, *step.shown]
        for pattern, replacement in (replacing or {}).items():
            lines = [re.sub(pattern, replacement, it) for it in lines]
        return Step(lines[0], lines[1:])


@contextmanager
def examples_in(page: str, headings: Iterable[str]) -> Iterator[Examples]:
    """Yield the examples directly under these headings. Fail if the block does not take them all."""
    sections = parse_examples((ROOT / page).read_text())
    examples = Examples([step for heading in headings for step in sections[heading]])
    yield examples
    assert examples.remaining == [], f"no test runs these examples of {page}"


class Machine:
    """A daemon, and a shell's working directory and environment. Commands are examples or plain strings."""

    def __init__(self, daemon: Daemon, directory: Path, cleanup: ExitStack) -> None:
        self.daemon, self.directory, self._cleanup = daemon, directory, cleanup
        self.bin = daemon.home / "bin"
        """The first directory on the machine's PATH."""
        self._environment = environment(daemon.home) | {"PATH": f"{self.bin}:{os.environ['PATH']}"}
        self._started = 0
        write_program(self.bin / "peernode", PEERNODE)
        directory.mkdir()

    def run(self, example: Step | str, code: int = 0) -> str:
        """Run a command once, check its exit code and its documented output, and return the output."""
        result = self._execute(step := as_step(example))
        assert has_result(step, result, code), describe(step, result.stdout)
        return result.stdout

    def run_until(self, example: Step | str, code: int = 0, says: str = "") -> str:
        """Repeat a read-only command until it has this exit code, its documented output and the text `says`."""
        step, outputs = as_step(example), []

        def is_reached() -> bool:
            outputs.append((result := self._execute(step)).stdout)
            return has_result(step, result, code) and says in result.stdout

        with explained(lambda: describe(step, outputs[-1])):
            wait_until(is_reached, what=step.command)
        return outputs[-1]

    def start(self, example: Step | str, says: str = "", **variables: str) -> subprocess.Popen[bytes]:
        """Start a command that stays in the foreground. Wait for its documented output, and for the text `says`."""
        step, self._started = as_step(example), self._started + 1
        log = self.daemon.home / f"command-{self._started}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                ["sh", "-c", f"exec {step.command}"],
                cwd=self.directory,
                env=self._environment | variables,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._cleanup.callback(kill_group, process)

        def is_reached() -> bool:
            assert process.poll() is None
            text = log.read_text()
            return says in text and matches(["...", *step.shown, "..."], text, {}) is not None

        with explained(lambda: describe(step, log.read_text())):
            wait_until(is_reached, what=step.command)
        return process

    def _execute(self, step: Step) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["sh", "-c", step.command],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )


@contextmanager
def two_machines(directory: Path) -> Iterator[tuple[Machine, Machine]]:
    """Yield the machines `a` and `b`, joined with a ticket. At the end, kill all that they run."""
    with ExitStack() as stack:
        homes = [directory / f"home-{name}" for name in "ab"]
        for home in homes:
            (home / "bin").mkdir(parents=True)
        first, second = (stack.enter_context(daemons_in(it))(it.name[-1]) for it in homes)
        a, b = (Machine(it, directory / it.name, stack) for it in (first, second))
        first.start()
        second.start("--ticket", a.run("peernode invite 2>/dev/null").split()[-1])
        wait_until(lambda: first.state_of("b") == second.state_of("a") == "alive", what="a and b to meet")
        yield a, b


def write_program(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def as_step(example: Step | str) -> Step:
    return Step(example, []) if isinstance(example, str) else example


def has_result(step: Step, result: subprocess.CompletedProcess[str], code: int) -> bool:
    return result.returncode == code and matches(step.shown, result.stdout, {}) is not None


def describe(step: Step, output: str) -> str:
    return "\n".join([f"$ {step.command}", output, "The page shows:", *step.shown])


@contextmanager
def explained(note: Callable[[], str]) -> Iterator[None]:
    try:
        yield
    except AssertionError as failure:
        failure.add_note(note())
        raise


def kill_group(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()
