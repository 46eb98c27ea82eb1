"""Injects each kind of fault into a local cluster, step by step, and heals all faults afterwards."""

import time
from collections.abc import Callable, Mapping, Sequence
from unittest.mock import patch

from peernode.client import PeernodeError
from peernode.sandbox import ClusterError, network_faults
from peernode.sandbox.node import TOTAL_LOSS

from ..e2e.harness.clusters import Cluster
from .coordinated_clients import BANK, VAULT
from .lww_clients import DataLoss
from .operator_actions import perform_repairs
from .plan import Fault, Round, ordered_steps
from .workload import Workload

LOSS, DELAY_MS = 30, 120
VOTERS_TIMEOUT_S = 5.0

READY_S = 15.0
"""The timeout for a daemon's restart, which takes one second, or several on a busy machine."""

NetworkPath = tuple[str, str]
FaultStep = Callable[["FaultInjector", Fault], str]
"""A function that performs one step of a fault and returns a description of the outcome."""


class FaultInjector:
    """Injects faults and logs them in `timeline`. Raises `ClusterError` if a daemon fails to restart."""

    def __init__(self, cluster: Cluster, work: Workload) -> None:
        self.cluster, self.work = cluster, work
        self.names = sorted(work.sockets)
        self.down: set[str] = set()
        self.timeline: list[str] = []
        self.losses: list[DataLoss] = []
        self._began_s = time.monotonic()

    def inject(self, faults: Round, steps: Mapping[str, Sequence[FaultStep]]) -> None:
        """Run the steps of `faults` in time order. A slow step, such as a restart, delays the later ones."""
        before_s = 0.0
        for at_s, index, fault in ordered_steps(faults):
            self.work.is_over.wait(at_s - before_s)
            before_s = at_s
            self.record(f"{fault}: {steps[fault.kind][index](self, fault)}")

    def heal_all(self) -> None:
        """Resume paused daemons, heal the network, and restart stopped daemons."""
        self.cluster.resume([node["name"] for node in self.cluster.nodes() if node["state"] == "paused"])
        self.cluster.heal()
        if self.down:
            self.cluster.restart(sorted(self.down))
            self.down.clear()
        self.record("all faults are healed")

    def record(self, what: str) -> None:
        self.timeline.append(f"{time.monotonic() - self._began_s:7.2f} s  {what}")

    def act_as_operator(self) -> None:
        """Perform the repairs that the cluster's health checks request from an operator."""
        ids: dict[str, str] = {}
        try:
            for name in self.names:
                with self.cluster.connect(name, timeout_s=VOTERS_TIMEOUT_S) as client:
                    ids[name] = client.status()["id"]
            with self.cluster.connect(self.names[0], timeout_s=VOTERS_TIMEOUT_S) as client:
                self.work.conflicting_keyspaces |= {it["name"] for it in client.keyspaces() if it["conflict"]}
                for done in perform_repairs(client, ids):
                    self.record(done)
        except PeernodeError as error:
            self.record(f"the repairs failed: {error.message}")

    def start(self, name: str) -> str:
        """Restart a daemon. If it does not become ready, leave it down to be restarted later.

        A node that has lost its store waits for its peers, which may be unreachable.
        """
        try:
            with patch("peernode.sandbox.launch.READY_TIMEOUT_S", READY_S):
                self.cluster.restart([name])
        except ClusterError as error:
            if "not ready" not in str(error):
                raise
            return "not ready, so ended"
        self.down.discard(name)
        return "started"

    def check_alive(self) -> None:
        """Record a violation for each daemon that has exited without being stopped by a fault."""
        for node in self.cluster.nodes():
            if node["state"] in ("dead", "stopped") and node["name"] not in self.down:
                self.work.violations.append(f"{node['name']} has ended by itself: see its log")
                self.down.add(node["name"])

    # Processes

    def kill(self, fault: Fault) -> str:
        self.down.update(fault.nodes)
        self.cluster.kill(fault.nodes)
        return "killed"

    def restart(self, fault: Fault) -> str:
        return self.start(*fault.nodes)

    def pause(self, fault: Fault) -> str:
        self.cluster.pause(fault.nodes)
        return "paused"

    def resume(self, fault: Fault) -> str:
        self.cluster.resume(fault.nodes)
        return "resumed"

    # The network

    def cut(self, fault: Fault) -> str:
        if fault.variant == "delay":
            self.cluster.inject_faults(self._paths(fault), late_ms=DELAY_MS)
        else:
            self.cluster.inject_faults(
                self._paths(fault), loss=LOSS if fault.variant == "loss" else TOTAL_LOSS
            )
        return "begun"

    def heal(self, fault: Fault) -> str:
        self.cluster.inject_faults(self._paths(fault), loss=0, late_ms=0)
        return "healed"

    def _paths(self, fault: Fault) -> set[NetworkPath]:
        if fault.kind == "split" or fault.variant == "partition":
            return network_faults.partition([fault.nodes], self.names)
        one, other = fault.nodes
        return network_faults.routes_between(one, other, one_way=fault.variant == "one way")

    def create(self, fault: Fault) -> str:
        """Make the clients on both sides of a partition start to use a keyspace that does not exist yet."""
        if fault.variant == "locks":
            self.work.locks_enabled.set()
        else:
            self.work.new_keyspace = f"split-{fault.number}"
        return "wanted on both sides"

    # Voters

    def change_voters(self, fault: Fault) -> str:
        """Make `fault.nodes` the voters of one of the coordinated keyspaces, through any running node."""
        up = [name for name in self.names if name not in self.down]
        through = up[fault.number % len(up)]
        keyspace = (BANK, VAULT)[fault.number % 2]
        return f"{keyspace}, {self.set_voters(keyspace, fault.nodes, through)}"

    def set_voters(self, keyspace: str, names: Sequence[str], through: str) -> str:
        try:
            with self.cluster.connect(through, timeout_s=VOTERS_TIMEOUT_S) as client:
                client.set_voters(keyspace, names)
        except PeernodeError as error:
            return f"{through} says {error.code}"
        return f"exchanged through {through}"
