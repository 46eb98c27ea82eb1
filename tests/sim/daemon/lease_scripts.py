"""A simulated cluster in which scripts take locks."""

from collections.abc import Awaitable, Callable
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest
import trio

from peernode.api.api import Api
from peernode.daemon import serve
from peernode.features.locks import lease_file as lock_lease_file
from peernode.features.locks import lease_tracking as lock_lease_tracking
from peernode.features.locks import methods as lock
from peernode.features.locks import waiting
from peernode.protocol.errors import RequestError
from peernode.protocol.network_profile import Network

from ...root_api import root_api
from ..mutation import wrap
from .network import HOST
from .simulation import PORT, Host, Simulation, simulate

TTL_S = 10.0
WAIT_S = 12.25
"""For how long a lease of `TTL_S` keeps others out."""


class Cluster:
    """Daemons that observe leases, and the clients of their locks."""

    def __init__(self, simulation: Simulation, patch: pytest.MonkeyPatch, directory: Path) -> None:
        self.simulation, self.patch = simulation, patch
        self.apis: dict[object, Api] = {}
        self._leases: dict[bytes, tuple[int, float]] = {}
        """For each lock, the last fencing token, and the time until which its holder relies on it."""
        self.refusal: RequestError | None = None
        self.holder_rate = 1.0
        """The rate of the clock on which holders count their leases."""
        self.boot_id = directory / "boot_id"
        self.boot_id.write_text("first")
        patch.setattr(lock_lease_file, "BOOT_ID", self.boot_id)
        wrap(patch, serve, "start_tasks", self._start_tasks)

    def _start_tasks(self, original, runtime, *arguments) -> None:
        self.apis[runtime] = api = root_api(runtime, ("", PORT))
        lock_lease_tracking.start(api)
        original(runtime, *arguments)

    async def start(self, profiles: str, *, sites: int = 0) -> list[Host]:
        """Start a member for each network profile. The last `sites` of them are behind NAT."""
        hosts = [self.simulation.host(f"n{number}") for number, _ in enumerate(profiles.split())]
        self.simulation.network.behind_nat |= {host.ip for host in hosts[len(hosts) - sites :]}
        for host, profile in zip(hosts, profiles.split(), strict=True):
            host.profile = Network(profile)
            await host.start(None if host is hosts[0] else await hosts[0].ticket(uses=1))
        await trio.sleep(10 if sites else 2)
        return hosts

    async def restart(self, hosts: list[Host], skew_ms: int = 0, down_s: float = 0.0) -> None:
        for host in hosts:
            await host.kill()
            host.environment.skew_ms = skew_ms
        await trio.sleep(down_s)
        for host in hosts:
            host.launch()
        await self.simulation.until(lambda: all(host.is_ready for host in hosts), "the restart")
        await trio.sleep(1)

    async def acquire(
        self, host: Host, name: bytes = b"job", ttl_s: float | None = TTL_S, **queue: int
    ) -> bool:
        sent_s, params = trio.current_time(), waiting.LockAcquire(name, ttl_s and int(ttl_s * 1000), **queue)
        response = await self._call(host, waiting.acquire, params)
        if isinstance(response, RequestError):
            self.refusal = response
            return False
        fence, until_s = self._leases.get(name, (0, 0.0))
        assert trio.current_time() >= until_s, f"L1: two holders for {until_s - trio.current_time():.1f} s"
        assert response["fence"] > fence, f"L3: the token {response['fence']} follows {fence}"
        lease_s = ttl_s or response.get("ttl_ms", 10_000) / 1000
        self._leases[name] = response["fence"], sent_s + lease_s / self.holder_rate
        return True

    async def must_acquire(self, host: Host, name: bytes = b"job", ttl_s: float | None = TTL_S) -> None:
        assert await self.acquire(host, name, ttl_s), f"L2: {host.name} refuses: {self.refusal}"

    async def renew(self, host: Host) -> None:
        sent_s, fence = trio.current_time(), self.fence()
        response = await self._call(host, lock.renew, lock.LockRenew(b"job", int(TTL_S * 1000), fence))
        assert response == {"fence": fence}
        self._leases[b"job"] = fence, sent_s + TTL_S / self.holder_rate

    async def release(self, host: Host, name: bytes = b"job") -> None:
        self._leases[name] = (fence := self.fence(name)), 0.0
        assert await self._call(host, lock.release, lock.LockRelease(name, fence)) == {"fence": fence}

    async def try_release(self, host: Host, fence: int) -> None:
        """Release the lock as a holder does that may have lost it."""
        if fence == self.fence():
            self._leases[b"job"] = fence, 0.0
        await self._call(host, lock.release, lock.LockRelease(b"job", fence))

    async def contend(self, host: Host) -> None:
        """Ask for the lock until it is granted."""
        for _ in range(int(4 * TTL_S)):
            if await self.acquire(host):
                return
            await trio.sleep(0.5)
        raise AssertionError(f"L2: {host.name} never grants the lock")

    def fence(self, name: bytes = b"job") -> int:
        return self._leases[name][0]

    async def _call(self, host: Host, method: Callable[..., None], params: object):
        send, receive = trio.open_memory_channel(1)
        if not host.is_up:
            return RequestError("no_daemon", "the daemon is not running", retryable=True)
        HOST.set(host.ip)
        method(self.apis[host.runtime], params, send.send_nowait, SimpleNamespace(login=None))
        return await receive.receive()


def script(scenario: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(scenario)
    def run(*arguments: object) -> None:
        with TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
            simulate(1, Path(name), lambda it: scenario(Cluster(it, patch, Path(name)), *arguments))

    return run
