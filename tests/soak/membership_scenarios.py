"""Runs the simulator's membership scenarios on real processes, with the same expectations.

    python -m tests.soak.membership_scenarios    # all supported scenarios, three nodes
    python -m tests.soak.membership_scenarios pair_cut killed --nodes 5

The scenarios in tests/sim/cluster/ use a small part of the simulator's interface, which `ProcessCluster` implements
on a local cluster. Keys are written through all nodes meanwhile, and all running nodes must converge at the end.
Power loss is simulated by dropping a node's packets and then killing it. Scenarios that a local cluster cannot
reproduce are omitted: networks that reset links, or that allow only outbound connections.
"""

import argparse
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import permutations
from math import inf
from typing import NamedTuple, cast

from peernode.client import PeernodeError
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.membership.table import MemberState
from peernode.sandbox.node import TOTAL_LOSS

from ..e2e.harness.clusters import Cluster, digests
from ..sim.cluster.checks import Violation
from ..sim.cluster.hosts import Plan
from ..sim.cluster.scenarios import membership, stalls
from ..sim.cluster.simulation import Swarm
from ..waiting import wait_until

SCENARIOS = (
    membership.killed,
    membership.killed_one_by_one,
    membership.killed_together,
    membership.restarted_together,
    membership.lost_power,
    membership.lost_power_one_by_one,
    membership.left,
    membership.pair_cut,
    membership.one_way_cut,
    membership.heard_by_one,
    membership.partitioned,
    membership.split_in_half,
    stalls.paused,
    stalls.paused_and_cut_off,
    stalls.paused_and_missed_by_one,
    stalls.paused_and_killed,
    membership.reported_before,
)


class Host(NamedTuple):
    name: str


class MemberView(NamedTuple):
    """The state of one member as seen by another node."""

    state: MemberState
    reached: bool | None
    reason: str


class Views:
    """Each node's current view of the other members, and all member states that it has logged."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._seen: dict[tuple[str, str], MemberView] = {}
        self._read: dict[str, int] = {}
        self.said: set[tuple[str, str, str]] = set()

    def look(self) -> None:
        """Refresh all membership views. A paused node keeps its last view, and a stopped node has none."""
        nodes = self._cluster.nodes()
        names = {node["address"]: f"{node['name']}:1" for node in nodes}
        for node in nodes:
            observer = node["name"]
            self._read_log(observer)
            if node["state"] == "paused":
                continue
            for pair in [pair for pair in self._seen if pair[0] == observer]:
                del self._seen[pair]
            with suppress(PeernodeError), self._cluster.connect(observer) as client:
                for member in client.members():
                    why = member["why"]
                    for address, name in names.items():
                        why = why.replace(address, name)
                    reached = member["reached"] or None
                    self._seen[observer, member["name"]] = MemberView(
                        MemberState(member["state"]), reached, why
                    )

    def member(self, observer: str, subject: str) -> MemberView | None:
        return self._seen.get((observer, subject))

    def state(self, observer: str, subject: str) -> MemberState | None:
        seen = self.member(observer, subject)
        return seen.state if seen is not None else None

    def text(self) -> str:
        wrong = {pair: seen for pair, seen in self._seen.items() if seen.state is not MemberState.ALIVE}
        return "\n".join(
            f"  {one} calls {other} {seen.state}: {seen.reason}" for (one, other), seen in wrong.items()
        )

    def _read_log(self, observer: str) -> None:
        lines = self._cluster.logs([observer])[observer].read_text().splitlines()
        for line in lines[self._read.get(observer, 0) :]:
            words = line.split()
            if len(words) > 3 and words[2].startswith("member."):
                self.said.add((observer, words[3].removeprefix("member="), words[2].removeprefix("member.")))
        self._read[observer] = len(lines)


class ProcessCluster:
    """Implements the simulator interface that scenarios use, on real daemons.

    `slack_s` is added to each deadline, because the machine may be busy.
    """

    plan = Plan()

    def __init__(self, cluster: Cluster, size: int, slack_s: float) -> None:
        self._cluster, self._slack_s = cluster, slack_s
        self.hosts = {name: Host(name) for name in (f"n{number}" for number in range(1, size + 1))}
        self.views, self.rng = Views(cluster), random.Random(size)
        self.blocked: set[tuple[str, str]] = set()
        self._powered_off: dict[str, set[tuple[str, str]]] = {}
        """For each machine in a simulated power loss, the network paths that were cut for it."""
        self._written = 0

    def start(self) -> None:
        self._cluster.up(len(self.hosts))

    def advance(self, for_s: float) -> None:
        self._poll_until(lambda: False, for_s)

    def until(self, condition: Callable[[], bool], within_s: float, otherwise: str) -> None:
        if not self._poll_until(condition, within_s + self._slack_s):
            raise Violation(
                f"{otherwise} within {within_s:g} s and {self._slack_s:g} more\n{self.views.text()}"
            )

    def crash(self, host: Host, *, power: bool = True) -> None:
        if not power:
            paths = {path for path in permutations(self.hosts, 2) if host.name in path}
            self._powered_off[host.name] = paths
            self._cluster.inject_faults(paths, loss=TOTAL_LOSS)
        self._cluster.kill([host.name])

    def boot(self, host: Host) -> None:
        self._cluster.inject_faults(self._powered_off.pop(host.name, set()) - self.blocked, loss=0)
        self._cluster.restart([host.name])

    def pause(self, host: Host) -> None:
        self._cluster.pause([host.name])

    def resume(self, host: Host) -> None:
        self._cluster.resume([host.name])

    def block(self, *paths: tuple[str, str]) -> None:
        self.blocked |= set(paths)
        self._cluster.inject_faults(set(paths), loss=TOTAL_LOSS)

    def unblock(self, *paths: tuple[str, str]) -> None:
        self.blocked -= set(paths)
        self._cluster.inject_faults(set(paths), loss=0)

    def handle(self, host: Host, _: Leave) -> None:
        """Make a node leave, and wait until it has drained its writes and exited. Deadlines start after that."""
        with self._cluster.connect(host.name) as client:
            client.call("cluster.leave")
        wait_until(lambda: {node["name"]: node["pid"] for node in self._cluster.nodes()}[host.name] is None)

    def check_equal(self) -> None:
        """Heal the network, and raise `Violation` unless all running nodes converge."""
        self.unblock(*self.blocked)
        running = self._cluster.clients(*(node["name"] for node in self._cluster.nodes() if node["pid"]))
        self.until(lambda: len(digests(running)) == 1, membership.HEALED_S, "V5: digests differ")

    def _poll_until(self, condition: Callable[[], bool], for_s: float) -> bool:
        """Poll the nodes for up to `for_s`, and return whether `condition` became true."""
        end_s = time.monotonic() + for_s

        def is_over() -> bool:
            self._poll()
            return condition() or time.monotonic() > end_s

        wait_until(is_over, timeout_s=inf)
        return condition()

    def _poll(self) -> None:
        self.views.look()
        self._written += 1
        with (
            suppress(PeernodeError),
            self._cluster.connect(self.rng.choice(list(self.hosts)), timeout_s=0.1) as client,
        ):
            client.put(f"{self._written}", "v")


def main() -> int:
    names = [drill.__name__ for drill in SCENARIOS]
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak.membership_scenarios", description=__doc__.partition("\n")[0]
    )
    parser.add_argument("drills", nargs="*", metavar="DRILL", help=f"any of {', '.join(names)}")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--slack", type=float, default=1.0, help="seconds, added to each time limit")
    options = parser.parse_args()
    if unknown := set(options.drills) - set(names):
        parser.error(f"no such drill: {', '.join(unknown)}")
    sizes = membership.MEMBERSHIP_SCENARIOS | stalls.STALL_SCENARIOS
    wanted = [drill for drill in SCENARIOS if options.nodes in sizes[drill]]
    chosen = [drill for drill in wanted if drill.__name__ in (options.drills or names)]
    return 1 if sum(not run_and_report(drill, options.nodes, options.slack) for drill in chosen) else 0


def run_and_report(drill: membership.Scenario, size: int, slack_s: float) -> bool:
    """Run a scenario on a new cluster, print the result, and return whether it passed."""
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory() as home:
        os.environ["PEERNODE_HOME"] = home
        cluster = Cluster()
        try:
            run_scenario(drill, cluster, size, slack_s)
        except (Violation, PeernodeError) as failed:
            print(f"{drill.__name__}: {failed}", flush=True)
            return False
        finally:
            cluster.end()
    print(f"{drill.__name__}: ok ({time.monotonic() - began_s:.0f} s)", flush=True)
    return True


def run_scenario(drill: membership.Scenario, cluster: Cluster, size: int, slack_s: float) -> None:
    """Run a scenario on `cluster` and check convergence. Raise `Violation` on failure."""
    processes = ProcessCluster(cluster, size, slack_s)
    drill(cast(Swarm, processes))  # it implements everything that `SCENARIOS` use
    processes.check_equal()


if __name__ == "__main__":
    sys.exit(main())
