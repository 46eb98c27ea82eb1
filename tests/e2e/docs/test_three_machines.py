"""Installs peernode as the README says, and runs the README on a public machine and two machines behind NAT.

The prompt of a command names its machine. Each machine is a network namespace with its own home directory, and
knows nothing of this checkout. The installation needs a package index.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from ..deployment.test_installed import archives, repository  # noqa: F401 - fixtures
from ..harness.nat import internet_in
from ..redis.servers import require_program
from .test_readme import PLACEHOLDER, README, SEVERAL_MACHINES, Shell, Step, blocks_of, run_step

PROMPT = re.compile(r"([abc])\$ (.*)")
READS = re.compile(r"peernode get |cat |dig |redis-cli get |sqlite3 .*SELECT |peernode sql status")


def readme_steps() -> list[tuple[str, Step]]:
    """Return the commands that follow the installation, each with its machine."""
    steps: list[tuple[str, Step]] = []
    for line in (line for block in blocks_of(README, SEVERAL_MACHINES)[1:] for line in block.lines):
        if prompt := PROMPT.fullmatch(line):
            steps.append((prompt[1], Step(prompt[2], [])))
        else:
            steps[-1][1].shown.append(line)
    return steps


def install(installer: str, source: object, home: Path) -> Path:
    """Run the README's command for `installer` as a user with this home. Return the directory with `peernode`."""
    (line,) = blocks_of(README, SEVERAL_MACHINES)[0].lines
    (command,) = (it for it in line.removeprefix("$ ").split("# or: ") if it.startswith(installer))
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", home / "installer"]
    subprocess.run([*pip, installer], check=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
    variables = {
        "HOME": str(home),
        "PATH": f"{home}/installer/bin:{os.environ['PATH']}",
        "PYTHONPATH": f"{home}/installer",
        "UV_PYTHON": sys.executable,
    }
    subprocess.run(
        command.replace("<source>", str(source)), shell=True, cwd=home, env=inherited | variables, check=True
    )
    return home / ".local/bin"


@pytest.mark.rotating
@pytest.mark.timeout(300)
@pytest.mark.parametrize("installer", ["uv", "pipx"])
def test_readme(installer: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Installed by uv from a git URL, or by pipx from a wheel, every command has the output that the README shows.

    The application then fails over, as the README says, when all processes of its machine are killed.
    """
    for program, package in (
        ("dig", "bind9-dnsutils"),
        ("redis-cli", "redis"),
        ("sqlite3", "sqlite3"),
        ("curl", "curl"),
    ):
        require_program(program, package)
    if installer == "uv":
        source = request.getfixturevalue("repository")
    else:
        (source,) = request.getfixturevalue("archives").glob("*.whl")
    path = f"{install(installer, source, tmp_path)}:/usr/sbin:/usr/bin:/bin"

    with internet_in(tmp_path) as internet, ExitStack() as stack:
        hosts = {"a": internet.add_hub("hub"), **{it: internet.add_site_machine(it) for it in "bc"}}

        def open_shell(name: str) -> Shell:
            (home := tmp_path / name).mkdir(exist_ok=True)
            return stack.enter_context(
                closing(Shell(home, {"HOME": str(home), "PATH": path}, hosts[name].prefix))
            )

        shells = {name: open_shell(name) for name in hosts}
        bindings = {"address-of-a": hosts["a"].address}
        for name, step in readme_steps():
            if step.command.endswith("&"):
                command = PLACEHOLDER.sub(lambda it: bindings[it[0].strip("<>")], step.command)
                open_shell(name).start(Step(command, step.shown))
            else:
                bindings.update(run_step(step, shells[name], bindings, READS))

        assert "<title>" in shells["a"].run("curl -s http://127.0.0.1:7750")
        for pid in subprocess.check_output(["ip", "netns", "pids", hosts["b"].name]).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        run_step(Step("peernode sql status", ["...", "app.db c writes ...", "..."]), shells["c"], {}, READS)
