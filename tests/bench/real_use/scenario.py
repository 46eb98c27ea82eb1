"""Runs one scenario in network, mount and process namespaces of its own.

When its first process ends, the kernel removes all its other processes, interfaces, mounts and loop devices. That
process prints a line when its setup is complete, and a line of JSON for each figure.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from ...e2e.harness.nat import internet_in
from ..servers import ROOT
from .rig import Plan, Rig, Unavailable
from .rows import ROWS, Outcome

UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
LOG_LINES = 5


@dataclass(frozen=True)
class Scenario:
    """One run of a row, in a subdirectory of `directory`, with the daemons and bridges of the checkout `tree`."""

    row: str
    program: str
    origin: str
    plan: Plan
    tree: str
    directory: str

    @property
    def home(self) -> Path:
        return Path(self.directory, f"{self.row}-{self.program}-{self.origin}")

    def run(self, on_set_up: Callable[[], None] = lambda: None) -> Outcome:
        self.home.mkdir(mode=0o700)
        outcome, log = Outcome(), self.home / "scenario.log"
        command = [
            "setpriv",
            "--pdeathsig=KILL",
            *UNSHARE,
            sys.executable,
            "-m",
            __name__,
            json.dumps(asdict(self)),
        ]
        with (
            log.open("w") as errors,
            subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=errors) as process,
        ):
            for message in map(json.loads, process.stdout or ()):
                outcome.figures |= message.get("figures", {})
                outcome.reason = message.get("reason", "")
                on_set_up()
        if process.returncode:
            outcome.has_failed = True
            outcome.reason = "\n    ".join(["failed", *self._last_log_lines()])
        return outcome

    def _last_log_lines(self) -> list[str]:
        logs = sorted(self.home.glob("*.log"))
        return [f"{log.stem}: {line}" for log in logs for line in log.read_text().splitlines()[-LOG_LINES:]]


def say(**message: object) -> None:
    print(json.dumps(message), flush=True)


def main() -> None:
    assert os.getpid() == 1, "a scenario must run in its own namespaces"
    fields = json.loads(sys.argv[1])
    scenario = Scenario(**fields | {"plan": Plan(**fields["plan"])})
    subprocess.run(
        ["mount", "-t", "tmpfs", "none", "/run"], check=True
    )  # for the names of network namespaces
    os.environ["PYTHONPATH"] = scenario.tree
    with internet_in(scenario.home) as net:
        rig = Rig(net, scenario.plan, say)
        try:
            for case, figure in ROWS[scenario.row].scenario(rig, scenario.program, scenario.origin):
                say(figures={case: figure})
        except Unavailable as reason:
            say(reason=str(reason))


if __name__ == "__main__":
    main()
