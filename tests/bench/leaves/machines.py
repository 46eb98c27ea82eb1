"""The machines of the recipe as directories of this one, with the recipe's commands and the cost of their services.

A machine's /srv is a directory of its own, and the server's name is a port on the loopback interface. Its `peernode`
hands the command of each `service --install` to this process, which starts it in place of systemd.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from peernode.client import Client

from ...e2e.harness.daemons import environment
from ...waiting import wait_until
from ..servers import ROOT, cpu_s

RECIPE = ROOT / "docs/recipes/shops"
SCRIPTS = ("add-shop", "join-shop")
PEERNODE = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-P", "-m", "peernode")
PATIENCE_S = 3600.0
"""How long any step may take. It only turns a hang into an error."""
STAND_IN = """#!/bin/sh
if [ "$1 $2" = "service --install" ]; then
    shift 2
    printf '%s\\n' "$@" >"{root}/pending"
    mv "{root}/pending" "{root}/requested"
    while [ -e "{root}/requested" ]; do sleep 0.1; done
else
    exec {peernode} "$@"
fi
"""
HEADER_BYTES = 52
"""The headers of IPv4 and of TCP with timestamps."""


def recipe_commands(heading: str) -> list[str]:
    """Return the commands in the first block of the recipe's section with this text."""
    sections = (RECIPE / "README.md").read_text().split("\n## ")[1:]
    (section,) = (it for it in sections if heading in it.partition("\n")[0])
    block = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[0]
    return [it for it in block.splitlines() if not it.startswith("#")]


class Machine:
    """A server or a shop. `run_options` are added to its `peernode run`, and `hub` is the server's address."""

    def __init__(self, root: Path, hub: str, *run_options: str) -> None:
        self.root, self.srv, self.home = root, root / "srv", root / "home"
        self._hub, self._run_options = hub, run_options
        self.services: dict[str, subprocess.Popen[bytes]] = {}
        """The running processes by their command lines, beginning with the daemon."""
        for directory in ("bin", "units", "srv"):
            (root / directory).mkdir(parents=True, exist_ok=True)
        programs = {it: self._localized((RECIPE / it).read_text()) for it in SCRIPTS}
        programs["peernode"] = STAND_IN.format(root=root, peernode=shlex.join(PEERNODE))
        for name, text in programs.items():
            (root / "bin" / name).write_text(text)
            (root / "bin" / name).chmod(0o755)

    def run(self, command: str) -> str:
        """Run a shell command that must succeed, and return its output."""
        done = subprocess.run(
            ["sh", "-ec", self._localized(command)],
            cwd=self.root,
            env=environment(self.home) | {"PATH": f"{self.root}/bin:{os.environ['PATH']}"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, (
            f"{self.root.name}$ {command}\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
        )
        return done.stdout

    def set_up(self, command: str) -> None:
        """Run a shell command, and start the services that it installs."""
        requested, units = self.root / "requested", self.root / "units"
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(self.run, command)
            while wait_until(lambda: running.done() or requested.exists(), PATIENCE_S) and not running.done():
                try:
                    shutil.copy(requested, units / str(len(list(units.iterdir()))))
                    self.boot()
                finally:
                    requested.unlink()
            running.result()

    def boot(self) -> None:
        """Start the installed services that are not running. As under systemd, they wait for the daemon."""
        for unit in sorted((self.root / "units").iterdir()):
            words = unit.read_text().splitlines()
            if (name := " ".join(words).replace(str(self.root), "")) not in self.services:
                self._start(name, words, self.root / f"{unit.name}.log")

    def stop(self, prefix: str = "") -> None:
        """Stop the services whose command lines begin with `prefix`, and the daemon last."""
        for name in reversed([it for it in self.services if it.startswith(prefix)]):
            process = self.services.pop(name)
            process.terminate()
            process.wait(PATIENCE_S)

    def connect(self) -> Client:
        return Client(self.data_directory / "sock", timeout_s=600)

    @property
    def data_directory(self) -> Path:
        (socket,) = self.home.glob("*/*/sock")
        return socket.parent

    def pids(self, prefix: str = "") -> list[int]:
        return [process.pid for name, process in self.services.items() if name.startswith(prefix)]

    def usage(self, prefix: str = "") -> Counter[str]:
        """Add up `cpu_s`, `pss_mib` and the bytes `read` and `written` of the services that begin with `prefix`.

        Reads include those from the page cache, and writes are those that are bound for the disk.
        """
        self.check_services()
        total = Counter[str]()
        for pid in self.pids(prefix):
            text = "".join(Path(f"/proc/{pid}/{it}").read_text() for it in ("smaps_rollup", "io"))
            fields = {name: int(count) for name, count in re.findall(r"^(\w+): +(\d+)", text, re.MULTILINE)}
            total.update(cpu_s=cpu_s(pid), pss_mib=fields["Pss"] / 1024)
            total.update(read=fields["rchar"], written=fields["write_bytes"])
        return total

    def link_bytes(self) -> int:
        """Return the IP bytes of a leaf's only TCP connection so far, in both directions."""
        lines = subprocess.check_output(["ss", "-HtinpO", "dst", self._hub], text=True).splitlines()
        (line,) = (it for it in lines if f"pid={self.pids('run')[0]}," in it)
        counts = {name: int(count) for name, count in re.findall(r"\b(\w+):(\d+) ", line)}
        packets = counts["segs_in"] + counts["segs_out"]
        return counts["bytes_sent"] + counts["bytes_received"] + HEADER_BYTES * packets

    def check_services(self) -> None:
        for name, process in self.services.items():
            assert process.poll() is None, f"`{name}` has ended; see the logs in {self.root}"

    def _start(self, name: str, words: list[str], log: Path) -> None:
        is_daemon = words[0] == "run"
        command = [*PEERNODE, *words, *(self._run_options if is_daemon else ())]
        with log.open("w") as file:
            self.services[name] = subprocess.Popen(
                command, env=environment(self.home), stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

        def is_ready() -> bool:
            self.check_services()
            return re.search("^ready ", log.read_text(), re.MULTILINE) is not None

        if is_daemon:
            wait_until(is_ready, PATIENCE_S, f"the daemon in {self.root}")

    def _localized(self, text: str) -> str:
        text = text.replace("/srv/", f"{self.srv}/").replace("/etc/systemd/system/", f"{self.root}/units/")
        return text.replace("hub.example.com:7755", self._hub)


def bytes_in(directories: Iterable[Path]) -> int:
    return sum(file.stat().st_size for it in directories for file in it.rglob("*") if file.is_file())
