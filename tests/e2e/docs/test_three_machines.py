"""Installs peernode as the README says, and runs the README on a public machine and two machines behind NAT.

The prompt of a command names its machine. Each machine is a network namespace with its own home directory, and
knows nothing of this checkout. The installation needs a package index.
"""

import os
import re
import signal
import subprocess
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from ..deployment.distributions import archives, repository, run_installer  # noqa: F401 - fixtures
from ..harness.nat import internet_in
from ..redis.servers import require_program
from .examples import PLACEHOLDER, README, SEVERAL_MACHINES, Shell, Step, blocks_of, run_step

PROMPT = re.compile(r"([abc])\$ (.*)")
READS = re.compile(r"peernode get |cat |dig |redis-cli get |sqlite3 .*SELECT |peernode sql status")

PORTS = {"a": "--http", "b": "--redis", "c": "--redis --dns"}
"""The options that the test adds to the README's `peernode run` on each machine, for `BUILT_ON_TOP`."""

BUILT_ON_TOP = """\
a$ mkdir config && echo 'price = 4' >config/shop.toml
a$ peernode files config &
... synchronizing ...
c$ mkdir config
c$ peernode files config -- echo reloading &
...
reloading
c$ cat config/shop.toml
price = 4
a$ python3 -m http.server 8000 -d "$(mktemp -d)" 2>/dev/null &
a$ peernode register --service web --port 8000 --check http://127.0.0.1:8000 &
c$ dig +short -p 8600 @127.0.0.1 web.service.peernode.internal
<address-of-a>
b$ redis-cli incrby visits 2
(integer) 2
c$ redis-cli get visits
"2"
b$ sqlite3 app.db "CREATE TABLE orders (item); INSERT INTO orders VALUES ('tea')"
b$ peernode sql keep app.db -- sleep infinity &
... b writes app.db ...
c$ peernode sql keep app.db -- sleep infinity &
... standby with a read-only copy of b's database; ...
c$ sqlite3 app.db 'SELECT * FROM orders'
tea
"""
"""One use of each feature that the README lists under "Built on top" and that crosses NAT."""


def readme_steps() -> list[tuple[str, Step]]:
    """Return the commands that follow the installation, and then `BUILT_ON_TOP`, each with its machine."""
    steps: list[tuple[str, Step]] = []
    _, joining = blocks_of(README, SEVERAL_MACHINES)
    for line in (*joining.lines, *BUILT_ON_TOP.splitlines()):
        if prompt := PROMPT.fullmatch(line):
            command = prompt[2].replace("peernode run", f"peernode run {PORTS[prompt[1]]}")
            steps.append((prompt[1], Step(command, [])))
        else:
            steps[-1][1].shown.append(line)
    return steps


def install(installer: str, source: object, home: Path) -> Path:
    """Run the README's command for `installer` as a user with this home. Return the directory with `peernode`."""
    (line,) = blocks_of(README, SEVERAL_MACHINES)[0].lines
    (command,) = (it for it in line.removeprefix("$ ").split("# or: ") if it.startswith(installer))
    return run_installer(command.replace("<source>", str(source)), home)


@pytest.mark.long(except_for=["uv"])
@pytest.mark.timeout(300)
@pytest.mark.parametrize("installer", ["uv", "pipx"])
def test_readme(installer: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Installed by uv from a git URL, or by pipx from a wheel, every command has the output that the README shows.

    Files, DNS, Redis and SQLite then work across NAT, and the application fails over when its machine is killed.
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
