"""Starts many daemons at once: `python -m tests.soak.many_daemons --nodes 30`.

First all daemons join through one seed simultaneously. Then all are killed and restarted together. Both cases
measure the time from the last daemon listening until every daemon sees all others alive. All times come from the
daemons' logs.
"""

import argparse
import re
import resource
import sys
import tempfile
import time
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

from ..e2e.harness.daemons import Daemon, daemons_in
from ..waiting import wait_until

TIMEOUT_S = 120.0
JOIN_S, RESTART_S = 3.0, 5.0
"""The target times for membership to converge after the last daemon listens, for a join and a restart."""

LINE = re.compile(r"^(\S+Z) \w+ (\S+) ?(.*)$")


class LogReader:
    """Follows a daemon's log from its current end. Each line is read only once, to leave CPU to the daemons.

    `views` maps each other member to its last logged state and the time of that change.
    """

    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon
        self.listening_s: float | None = None
        self.views: dict[str, tuple[str, float]] = {}
        self._from = daemon.log.stat().st_size if daemon.log.exists() else 0

    def read(self) -> None:
        for at_s, event, text in self._events():
            if event == "daemon.listening":
                self.listening_s = at_s
            elif event.startswith("member.") and (named := re.match(r"member=(\S+) id=", text)):
                self.views[named[1]] = (event.removeprefix("member."), at_s)

    def _events(self) -> Iterable[tuple[float, str, str]]:
        with self.daemon.log.open("rb") as log:
            log.seek(self._from)
            lines, _, _ = log.read().rpartition(b"\n")
        self._from += len(lines)
        for line in lines.decode().splitlines():
            if read := LINE.match(line):
                yield datetime.fromisoformat(read[1]).timestamp(), read[2], read[3]


def start_together(members: list[Daemon], starting: list[Daemon], *options: str) -> tuple[float, float]:
    """Launch `starting` at once. Return the seconds until all listen, and from then until membership converges."""
    logs = [LogReader(daemon) for daemon in members]
    began_s = time.time()
    for daemon in starting:
        daemon.launch(*options, "--log-level", "debug")
    others = {daemon.name for daemon in members}

    def is_full() -> bool:
        for log in logs:
            log.read()
        return all(
            {name for name, (state, _) in log.views.items() if state == "alive"} >= others - {log.daemon.name}
            for log in logs
        )

    wait_until(is_full, TIMEOUT_S, "full views")
    listening_s = max(log.listening_s or 0 for log in logs)
    full_s = max(at_s for log in logs for _, at_s in log.views.values())
    return listening_s - began_s, full_s - listening_s


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=30)
    parser.add_argument("--rounds", type=int, default=1)
    args = parser.parse_args()
    is_good = True
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        seed = daemons("n1").start()
        joiners = [daemons(f"n{number}") for number in range(2, args.nodes + 1)]
        is_good &= report("join", start_together(daemons.all, joiners, "--seed", seed.address), JOIN_S)
        for _ in range(args.rounds):
            for daemon in daemons.all:
                daemon.kill()
            is_good &= report("restart", start_together(daemons.all, daemons.all), RESTART_S)
    spent = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"CPU of all daemons: {spent.ru_utime + spent.ru_stime:.1f} s")
    return 0 if is_good else 1


def report(what: str, took: tuple[float, float], target_s: float) -> bool:
    listening_s, full_s = took
    print(
        f"{what}: all listen after {listening_s:.2f} s, full views {full_s:.2f} s later ({target_s:g} s promised)"
    )
    return full_s <= target_s


if __name__ == "__main__":
    sys.exit(main())
