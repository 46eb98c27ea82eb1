"""Starts identical daemons from one secret, under partitions, crashes and changing DNS answers.

    python -m tests.sim.daemon.formation --seeds 200

Clients on all nodes compete for a lock whose lease outlasts the run. No node may become ready before it has heard of
all machines, the lock may be granted only once, and all nodes must end as one cluster after the faults stop.
"""

import argparse
import shutil
import socket
import sys
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from peernode.api.subscriptions import NotificationSink
from peernode.features.locks import waiting
from peernode.limits import LOCK_TTL_MS_MAX
from peernode.protocol.errors import RequestError
from peernode.protocol.identity.cluster_secret import ClusterSecret
from peernode.protocol.identity.keys import NodeKey

from ...root_api import root_api
from .network import HOST
from .simulation import PORT, Host, Simulation, simulate

NAME = "nodes.test"
FAULT_ROUNDS = 4


class Resolver(trio.abc.HostnameResolver):
    """Resolves `NAME` to the running hosts. While `is_lagging`, each answer omits some of them."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation, self.is_lagging = simulation, False
        self.delay_s = 0

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):
        await trio.sleep(self.delay_s)
        ips = [it.ip for it in self._simulation.hosts if it.is_up and host == NAME.encode()]
        ips = [ip for ip in ips if not self.is_lagging or self._simulation.random.random() < 0.7]
        if not ips:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port)) for ip in ips]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


class Deployment:
    """Hosts that share a secret, a seed name and `--expect`."""

    def __init__(self, simulation: Simulation, size: int) -> None:
        self.simulation, self.random, self.hosts = simulation, simulation.random, simulation.hosts
        self._secret = ClusterSecret.create(NodeKey.from_seed(bytes(32)), self.random.randbytes(32))
        self._size = size
        self.holders: list[str] = []
        self.resolver = Resolver(simulation)
        trio.socket.set_custom_hostname_resolver(self.resolver)
        for _ in range(size):
            self.add_host()

    def add_host(self) -> Host:
        host = self.simulation.host(f"n{len(self.hosts)}")
        host.secret, host.seeds, host.expected_members = self._secret, (f"{NAME}:{PORT}",), self._size
        return host

    def partition(self, side: list[Host]) -> None:
        self.simulation.network.heal()
        for one, other in product(side, (it for it in self.hosts if it not in side)):
            self.simulation.network.cut(one.ip, other.ip)

    def partition_randomly(self) -> None:
        self.partition(self.random.sample(self.hosts, self.random.randrange(len(self.hosts))))

    async def acquire(self, host: Host, name: bytes = b"job") -> bool:
        """Try once to acquire a lock through `host`, and fail if it has been granted before."""
        responses, responded = [], trio.Event()

        def respond(response):
            responses.append(response)
            responded.set()
            if name == b"job" and not isinstance(response, RequestError):
                self.holders.append(host.name)

        HOST.set(host.ip)
        waiting.acquire(
            root_api(host.runtime, (host.ip, PORT)),
            waiting.LockAcquire(name, LOCK_TTL_MS_MAX),
            respond,
            NotificationSink(lambda *_: True),
        )
        with trio.move_on_after(3):
            await responded.wait()
        self.check()
        return bool(responses) and not isinstance(responses[0], RequestError)

    async def compete(self, host: Host, delay_s: float) -> None:
        await trio.sleep(delay_s)
        while True:
            if host.is_serving:
                await self.acquire(host)
            await trio.sleep(self.random.uniform(0.05, 1))

    def check(self) -> None:
        assert len(self.holders) <= 1, f"two holders of one lock: {self.holders}"
        for host in self.hosts:
            if host.is_serving and not host.runtime.node.root_store.completeness.awaits_first_sync:
                names = {host.name, *(it.record.name for it in host.runtime.node.members.values())}
                assert len(names) >= self._size, f"a cluster of only {sorted(names)}"

    async def restart(self, host: Host) -> None:
        """Crash and restart a daemon. Before the cluster has formed, its volume may be lost too."""
        if host.is_serving:
            is_incomplete = not all(it.is_up for it in self.hosts)
            await host.kill()
            if is_incomplete and self.random.random() < 0.5:
                shutil.rmtree(host.directory)
            host.launch()

    async def wait_for_one_cluster(self) -> float:
        def is_linked(host):
            return host.is_ready and len(host.runtime.links.by_id) == len(self.hosts) - 1

        return await self.simulation.until(lambda: all(map(is_linked, self.hosts)), "one cluster")


async def start_under_faults(simulation: Simulation) -> None:
    random = simulation.random
    deployment = Deployment(simulation, random.choice((2, 3, 4, 5, 5, 5)))
    hosts, deployment.resolver.is_lagging = deployment.hosts, True
    # Half of the runs request their first lock at the moment of a partition, after the cluster has formed.
    locks_early = random.random() < 0.5

    async def inject_fault(longest_s: float) -> None:
        deployment.partition_randomly()
        if random.random() < 0.25:
            await deployment.restart(random.choice(hosts))
        await trio.sleep(random.uniform(0, random.choice((0.2, longest_s))))
        deployment.check()

    async with trio.open_nursery() as clients:
        for host in hosts if locks_early else ():
            clients.start_soon(deployment.compete, host, 0)
        for host in random.sample(hosts, len(hosts)):
            host.launch()
            await inject_fault(3)
        simulation.network.heal()
        await simulation.until(lambda: any(not it.is_forming for it in hosts), "the first node to be ready")
        await trio.sleep(random.choice((0, 0.01, 0.05, 0.5)))
        for host in () if locks_early else hosts:
            clients.start_soon(deployment.compete, host, random.choice((0, 3, 3)))
        deployment.partition_randomly()
        await trio.sleep(5)
        for _ in range(FAULT_ROUNDS):
            await inject_fault(3)
        simulation.network.heal()
        await deployment.wait_for_one_cluster()
        clients.cancel_scope.cancel()
    for attempt in range(20):
        if await deployment.acquire(random.choice(hosts), b"last %d" % attempt):
            break
        await trio.sleep(0.5)
    else:
        raise AssertionError("the cluster grants no lock after the faults")
    await simulation.until(lambda: len({it.digest for it in hosts}) == 1, "equal replicas")


def violation(seed: int, scenario=start_under_faults) -> str:
    """Run one seed, and return the first line of the failed check, or an empty string."""
    message = ""
    with TemporaryDirectory() as directory:
        try:
            simulate(seed, Path(directory), scenario)
        except* AssertionError as group:
            error = group
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            message = f"failed: {error}".splitlines()[0]
    return message


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.daemon.formation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0)
    options, failures = parser.parse_args(), 0
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        if message := violation(seed):
            failures += 1
            print(f"seed {seed} {message}", flush=True)
    print(f"{options.seeds} starts, {failures} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
