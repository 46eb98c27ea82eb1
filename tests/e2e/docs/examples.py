"""Parses the examples of a page, runs them in a shell, and compares their output."""

import os
import re
import select
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import environment

ROOT = Path(__file__).parents[3]
NPM_S = 100.0
READS = re.compile(
    r"peernode (get|members|leaf list|health|status|doctor|trace|top|ls|keyspace show|cache get"
    r"|watch \S+ --timeout)\b"
)
PLACEHOLDER = re.compile(r"(<[a-z-]+>|\.\.\.)")
JOB_NOTICE = re.compile(r"^(\[\d+\]|.*\bKilled\b).*\n", re.MULTILINE)
FILE_NAME = re.compile(r"(?:#|//) (\S+\.(?:py|mjs|sh))$")
DONE = re.compile(r"\n?\x1e(\d+)\x1e\n")
README, INDEX, GETTING_STARTED = "README.md", "docs/README.md", "docs/guide/getting-started.md"
QUICK_START, SEVERAL_MACHINES = "Quick start", "Several machines"
TASKS = [f"docs/operations/{it}.md" for it in ("upgrading", "undo", "replace-a-machine")]
"""The pages that test_tasks.py runs."""
SHARDING, DNS = "docs/guide/sharding.md", "docs/guide/dns.md"
"""The pages that test_guide.py in tests/e2e/sharding and in tests/e2e/dns runs."""
MOVING_IN = "docs/guide/from-redis-and-etcd.md"
"""The page that test_moving_in.py runs."""


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced Markdown code block."""

    language: str
    lines: list[str]


@dataclass(frozen=True, slots=True)
class Step:
    """A command and its expected output lines."""

    command: str
    shown: list[str]


def blocks_of(page: str, section: str | None = None) -> list[Block]:
    """Return the fenced blocks of a section and its subsections, or of the whole page if `section` is None."""
    blocks: list[Block] = []
    level, fenced = 0 if section else 1, False
    for line in (ROOT / page).read_text().splitlines():
        if line.startswith("```"):
            fenced = not fenced
            if fenced and level:
                blocks.append(Block(line.removeprefix("```"), []))
        elif fenced and level:
            blocks[-1].lines.append(line)
        elif not fenced and (heading := re.match(r"(#+) (.*)", line)):
            if heading[2] == section:
                level = len(heading[1])
            elif section and len(heading[1]) <= level:
                level = 0
    assert blocks, f"{page} has no blocks under {section!r}"
    return blocks


def steps_of(block: Block) -> list[Step]:
    steps: list[Step] = []
    for line in block.lines:
        if line.startswith("$ "):
            steps.append(Step(line.removeprefix("$ "), []))
        else:
            steps[-1].shown.append(line)
    return steps


def run_blocks(blocks: list[Block], shell: Shell, bindings: dict[str, str]) -> None:
    for block in blocks:
        if block.language == "console":
            for step in steps_of(block):
                bindings |= run_step(step, shell, bindings)
        else:
            name = FILE_NAME.match(block.lines[0])
            assert name, f"a block of {block.language} without a file name: {block.lines[0]}"
            (shell.directory / name[1]).write_text("\n".join(block.lines) + "\n")


def run_step(
    step: Step, shell: Shell, bindings: dict[str, str], reads: re.Pattern[str] = READS
) -> dict[str, str]:
    """Run one command, check its output, and return the updated placeholder bindings. `reads` may be retried."""
    command = PLACEHOLDER.sub(lambda found: bindings[found[0].strip("<>")], step.command)
    output = shell.run(command)
    if reads.search(command):

        def ask_again() -> bool:
            nonlocal output
            fits = matches(step.shown, output, bindings) is not None
            if not fits:
                output = shell.run(command)
            return fits

        with suppress(AssertionError):  # the assertion below shows the difference
            wait_until(ask_again)
    updated = matches(step.shown, output, bindings)
    assert updated is not None, f"$ {command}\n{output}\nThe page shows:\n" + "\n".join(step.shown)
    return updated


def matches(shown: list[str], output: str, bindings: dict[str, str]) -> dict[str, str] | None:
    """Match output against the expected lines. Return the updated placeholder bindings, or None on a mismatch."""
    if not shown:
        return bindings
    new: list[str] = []
    pattern = "".join(line_pattern(" ".join(line.split()), bindings, new) for line in shown)
    lines = (" ".join(line.split()) for line in output.strip("\n").split("\n"))
    found = re.fullmatch(pattern, "".join(f"{line}\n" for line in lines))
    if found is None:
        return None
    return bindings | {name: found[name.replace("-", "_")] for name in new}


def line_pattern(line: str, bindings: dict[str, str], new: list[str]) -> str:
    if line == "...":
        return r"(?:.*\n)*?"
    parts = []
    for part in PLACEHOLDER.split(line):
        name = part[1:-1]
        if part == "...":
            parts.append(".*?")
        elif not PLACEHOLDER.match(part):
            parts.append(re.escape(part))
        elif name in bindings:
            parts.append(re.escape(bindings[name]))
        elif name in new:
            parts.append(f"(?P={name.replace('-', '_')})")
        else:
            new.append(name)
            parts.append(rf"(?P<{name.replace('-', '_')}>[^\s\"]+)")
    return "".join(parts) + r"\n"


class Shell:
    """A shell that writes to a pseudo-terminal, so that commands format their output as for a user."""

    def __init__(self, directory: Path, variables: dict[str, str], prefix: tuple[str, ...] = ()) -> None:
        self.directory = directory
        self._terminal, theirs = os.openpty()
        self.process = subprocess.Popen(
            [*prefix, "sh"],
            stdin=subprocess.PIPE,
            stdout=theirs,
            stderr=theirs,
            cwd=directory,
            env=variables,
            start_new_session=True,
        )
        os.close(theirs)
        self._output = ""

    def run(self, command: str) -> str:
        """Run a command and return its output. For a command that ends in `&`, read up to its `ready` line."""
        assert self.process.stdin is not None
        script = f"{command}\nrc=$?; printf '\\n\\036%s\\036\\n' $rc; (exit $rc)\n"
        self.process.stdin.write(script.encode())
        self.process.stdin.flush()
        output = self._read_until(DONE, command)
        if command.endswith("&") and "ready " not in output:
            output += self._read_until(re.compile("^ready .*()\n", re.MULTILINE), command)
        return JOB_NOTICE.sub("", DONE.sub("", output))

    def start(self, step: Step) -> None:
        """Run a command that ends in `&`, and wait for its documented output. The shell must run nothing else."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{step.command}\n".encode())
        self.process.stdin.flush()
        lines = "".join(line_pattern(line, {}, []) for line in step.shown)
        self._read_until(re.compile(f"^{lines}", re.MULTILINE), step.command)

    def close(self) -> None:
        """Kill the shell's process group, which includes the processes that it started."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        assert self.process.stdin is not None
        self.process.stdin.close()
        self.process.wait()
        os.close(self._terminal)

    def _read_until(self, end: re.Pattern[str], command: str) -> str:
        def ended() -> re.Match[str] | None:
            ready, _, _ = select.select([self._terminal], [], [], 0)
            if ready:
                self._output += os.read(self._terminal, 65536).decode().replace("\r\n", "\n")
            return end.search(self._output)

        timeout_s = NPM_S if command.startswith("npm ") else DEADLINE_S
        try:
            found = wait_until(ended, timeout_s, f"the end of: {command}")
        except AssertionError as late:
            logs = "".join(
                f"\n--- {log.name}\n{log.read_text()}" for log in sorted(self.directory.glob("*.log"))
            )
            raise AssertionError(f"{late}; it printed:\n{self._output}{logs}") from None
        output, self._output = self._output[: found.end()], self._output[found.end() :]
        return output


@contextmanager
def shell_in(directory: Path) -> Iterator[Shell]:
    """Yield a shell with this checkout's `peernode` and `python`. Its nodes listen on free local ports."""
    for name in ("bin", ".venv"):
        (directory / name).symlink_to(ROOT / name)
    variables = {
        "PATH": f"{ROOT}/bin:{ROOT}/.venv/bin:{os.environ['PATH']}",
        "PEERNODE_LISTEN": "127.0.0.1:0",
        "NPM_CONFIG_PREFER_OFFLINE": "true",
        "NPM_CONFIG_UPDATE_NOTIFIER": "false",
    }
    shell = Shell(directory, environment(directory) | variables)
    try:
        yield shell
    finally:
        shell.close()
