"""Measures DNS queries per second, and the time from `kill -9` of a daemon until its instance has left DNS.

    python -m tests.bench.dns [--rounds N] [--seconds S]

Each cluster has five nodes, of which the last three have an instance of one service. Queries go to the first node,
and the last one is killed. If `consul` is installed, it runs at the same time with its defaults for a LAN: three
servers and two clients, so the victim is never the leader. The load comes from `dnsperf`.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event

import dns.exception
import dns.message
import dns.query

from peernode.service_keys import Registration

from ..e2e.harness.daemons import daemons_in
from ..waiting import wait_until
from .measurements import interleaved
from .results import Table
from .servers import cpu_s, free_ports
from .traffic import SETTLE_S, enter_private_network

SIZE, INSTANCES, OTHERS = 5, 3, 1000
"""The nodes, the instances of the service that is asked for, and the unrelated services."""
NAME = "web.service.bench.internal."


class Peernode:
    name = "peernode"

    def __init__(self, stack: ExitStack, home: Path) -> None:
        (self.port,), daemons = free_ports(1), stack.enter_context(daemons_in(home))
        self._nodes = [daemons(f"n{it}") for it in range(SIZE)]
        first = self._nodes[0].start("--dns", f"127.0.0.1:{self.port}", "--dns-domain", "bench.internal")
        self.pid = first.pid
        with first.connect() as client:
            for number in range(OTHERS):
                client.put(f"services/other{number}/0", Registration(80).encode(), while_alive=True)
        for number in range(1, SIZE):
            self.start(number)

    def start(self, number: int) -> None:
        with self._nodes[number].start("--seed", self._nodes[0].address).connect() as client:
            if number >= SIZE - INSTANCES:
                client.put(
                    f"services/web/{number}", Registration(80, f"10.0.0.{number}").encode(), while_alive=True
                )

    def kill(self, number: int) -> None:
        self._nodes[number].kill()


class Consul:
    def __init__(self, stack: ExitStack, home: Path) -> None:
        self.name = subprocess.check_output(["consul", "version"], text=True).splitlines()[0]
        self._stack, self._home, self._ports = stack, home, free_ports(2 * SIZE + 1)
        self.port = self._ports[-1]
        self._agents: dict[int, subprocess.Popen[bytes]] = {}
        for number in range(SIZE):
            self.start(number)
        self.pid = self._agents[0].pid

    def start(self, number: int) -> None:
        ports = {
            "serf_lan": self._ports[number],
            "server": self._ports[SIZE + number],
            "serf_wan": -1,
            "http": -1,
        }
        config = {
            "node_name": f"c{number}",
            "data_dir": str(self._home / f"c{number}"),
            "bind_addr": "127.0.0.1",
            "domain": "bench.internal",
            "disable_update_check": True,
            "retry_join": [f"127.0.0.1:{self._ports[0]}"],
            "retry_interval": "1s",
            "ports": ports | {"dns": -1 if number else self.port},
            "services": [{"name": f"other{it}", "port": 80} for it in range(0 if number else OTHERS)],
        } | ({"server": True, "bootstrap_expect": 3} if number < 3 else {})
        if number >= SIZE - INSTANCES:
            config["services"] = [{"name": "web", "port": 80, "address": f"10.0.0.{number}"}]
        (file := self._home / f"c{number}.json").write_text(json.dumps(config))
        with file.with_suffix(".log").open("a") as log:
            agent = subprocess.Popen(["consul", "agent", "-config-file", file], stdout=log, stderr=log)
        self._agents[number] = self._stack.enter_context(agent)
        self._stack.callback(agent.kill)

    def kill(self, number: int) -> None:
        self._agents[number].kill()
        self._agents[number].wait()


def await_instances(port: int, count: int) -> None:
    def has_count() -> bool:
        with suppress(dns.exception.Timeout):
            response = dns.query.udp(dns.message.make_query(NAME, "A"), "127.0.0.1", 1, port)
            return sum(map(len, response.answer)) == count
        return False

    wait_until(has_count, what=f"{count} instances")


def disappearance_s(cluster: Peernode | Consul) -> float:
    """Kill the last node while queries keep the caches warm, and return the time until DNS lacks its instance."""
    Event().wait(SETTLE_S)
    await_instances(cluster.port, INSTANCES)
    killed_s = time.monotonic()
    cluster.kill(SIZE - 1)
    await_instances(cluster.port, INSTANCES - 1)
    took_s = time.monotonic() - killed_s
    cluster.start(SIZE - 1)
    await_instances(cluster.port, INSTANCES)
    return took_s


def query_rate(cluster: Peernode | Consul, questions: str, seconds: float) -> tuple[float, float]:
    """Return the queries per second with 20 outstanding, and the server's CPU time for each in microseconds."""
    command = ["dnsperf", "-s", "127.0.0.1", "-p", str(cluster.port), "-l", str(seconds), "-q", "20", "-e"]
    with tempfile.NamedTemporaryFile("w") as file:
        print(questions, file=file, flush=True)
        before_s = cpu_s(cluster.pid)
        output = subprocess.check_output([*command, "-d", file.name], text=True)
    [count] = re.findall(r"Response codes: +NOERROR (\d+) \(100.00%\)", output)
    return int(count) / seconds, 1e6 * (cpu_s(cluster.pid) - before_s) / int(count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of each run of dnsperf")
    options = parser.parse_args()
    if shutil.which("dnsperf") is None:
        sys.exit("dnsperf is not installed: apt-get install dnsperf")
    enter_private_network()
    loads = {
        "A, three instances": f"{NAME} A",
        "SRV, three instances": f"{NAME} SRV",
        "A, 1,000 services in turn": "\n".join(
            f"{NAME.replace('web', f'other{it}')} A" for it in range(OTHERS)
        ),
    }
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        both = [kind(stack, Path(home)) for kind in [Peernode, Consul][: 2 if shutil.which("consul") else 1]]
        table = Table("DNS", "", "CPU us", servers=[it.name for it in both])
        for cluster in both:
            await_instances(cluster.port, INSTANCES)
        for cluster in interleaved(both, options.rounds):
            table.row("from kill -9 until gone from DNS, s").add("", cluster.name, disappearance_s(cluster))
        for label, questions in loads.items():
            row = table.row(f"{label}, queries/s")
            for cluster in interleaved(both, options.rounds, [row]):
                for quantity, value in zip(
                    table.quantities, query_rate(cluster, questions, options.seconds), strict=True
                ):
                    row.add(quantity, cluster.name, value)
    print(table.markdown([]), f"\nLoad average: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
