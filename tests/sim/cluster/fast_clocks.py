"""Random faults in a cluster in which a minority of the clocks is fast and drifts, and none is synchronized."""

from .checks import require
from .hosts import Host, Plan
from .simulation import POLL_S, Swarm

ERRORS_MS = (20_000, 120_000, 3_600_000, 86_400_000)
DRIFTS = (0.0, 0.0005, -0.0005, 0.01)
"""How much faster than the true time a wrong clock runs. The last one is being slewed by a misled time service."""
AGREED_S = 3.0
"""When the faults begin. By then all members have joined and compared their clocks."""


class FastClocks(Swarm):
    """A simulation with one more check, T1: a node that has had the right time from its peers keeps it.

    A node has had it once it has been linked to a node that has. A wrong clock may be set whenever its node starts.
    """

    def __init__(self, seed: int) -> None:
        plan = Plan(
            nodes=3 + seed % 3,
            faults_s=AGREED_S + 12,
            quiet_s=15,
            writes_per_s=6,
            events_per_s=1,
            crash_every_s=1.5,
            jump_every_s=1e9,
            restore_every_s=1e9,
            jump_ms=500,
        )
        super().__init__(seed, plan)
        self._wrong = self.rng.sample(list(self.hosts.values()), (plan.nodes - 1) // 2)
        for host in self._wrong:
            host.rate = 1 + self.rng.choice(DRIFTS)
        self._informed: dict[str, int] = {}
        """The `boot_count` of the last run in which each host has had the right time."""

    def start(self) -> None:
        super().start()
        self.advance(AGREED_S)
        self._informed = {name: host.boot_count for name, host in self.hosts.items()}
        self._check_time()

    def boot(self, host: Host, *seeds: str) -> None:
        if host in self._wrong and host.node is None and (not host.boot_count or self.rng.random() < 0.5):
            host.skew_ms = self.rng.choice((*ERRORS_MS, 0) if host.boot_count else ERRORS_MS)
        super().boot(host, *seeds)

    def _check_time(self) -> None:
        running = [host for host in self.hosts.values() if host.node is not None]
        informed = {it.keys.node_id for it in running if self._informed[it.name] == it.boot_count}
        for host in running:
            error_ms = host.node.queries.time_ms(self.instant(host)) - self._true_ms
            is_right = abs(error_ms) <= self.plan.max_clock_error_ms
            if host.keys.node_id in informed:
                require(is_right, f"T1: cluster time is off by {error_ms} ms on {host.name}")
            elif is_right and informed & host.node.queries.skew.offsets_ms.keys():
                self._informed[host.name] = host.boot_count
        self.at(POLL_S, self._check_time)
