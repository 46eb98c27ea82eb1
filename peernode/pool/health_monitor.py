"""Periodic health probes and node discovery for `Cluster`, run in threads so that calls never wait for them."""

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from ..client.calls import requests
from ..client.errors import NoDaemon, PeernodeError, TimedOut
from ..client.session_token import CausalSession
from ..client.transport.channel import Channel
from ..client.transport.fork_safety import (
    BackgroundThread,
    InterruptibleSleep,
    PerProcess,
    ProcessId,
    this_process,
)
from ..resilience.health_probes import Health, health_of
from ..system.boot_clock import boot_time_s
from ..system.signal_safe_lock import SignalSafeLock

HEALTHY_S = 0.1
DEGRADED_S = 0.5
TIMEOUT_S = 3.0
PROBE_INTERVAL_S = 1.0


class DiscoverableNodes(Protocol):
    """The interface through which `NodeDiscovery` lists the current nodes and updates a pool."""

    def found(self) -> set[str]: ...
    def add(self, node: str) -> None: ...
    def remove(self, node: str) -> None: ...


class NodeMonitor:
    """Probes the health of one daemon in a background thread.

    `connect` takes a timeout and returns a channel to the daemon, or raises `PeernodeError`.
    """

    def __init__(self, connect: Callable[[float], Channel], session: CausalSession) -> None:
        self._connect, self._session = connect, session
        self._last_health: Health = "unknown"
        self.is_behind = False
        """Whether, at the last probe, the node lacked writes that the client had already observed."""
        self.is_unreachable = False
        """Whether the last probe found no daemon at all, as opposed to a slow one that may still respond."""
        self.has_failed = False
        """Whether the last probe got no answer at all. Unlike `health`, this ignores a probe that is only slow."""
        self._pending_probe: tuple[ProcessId, float] | None = None
        self._background = BackgroundThread(self._probe_loop)

    @property
    def health(self) -> Health:
        """The result of the last probe, or "down" if the current probe is overdue. Starts probing if needed."""
        if not self._background.is_started:  # earlier results may predate a fork
            self._last_health = "unknown"
            self.is_behind = False
            self.is_unreachable = False
            self._background.ensure_started()
        process, sent_s = self._pending_probe or (None, 0.0)
        is_overdue = boot_time_s() - sent_s > DEGRADED_S and process == this_process()
        return "down" if is_overdue else self._last_health

    def stop(self) -> None:
        self._background.stop()

    def _probe_loop(self, sleep: InterruptibleSleep) -> None:
        channel: Channel | None = None
        while True:
            self._pending_probe = _, started_s = this_process(), boot_time_s()
            try:
                channel = channel or self._connect(TIMEOUT_S)
                channel.call(requests.info())
                self._last_health = health_of(boot_time_s() - started_s, HEALTHY_S, DEGRADED_S)
                self._pending_probe = None
                self.has_failed = self.is_unreachable = False
                self.is_behind = self._is_behind_session(channel)
            except PeernodeError as failure:
                self._last_health, self.has_failed = "down", True
                self._pending_probe = None
                self.is_unreachable = isinstance(failure, NoDaemon)
            if not sleep(PROBE_INTERVAL_S):
                break
        if channel is not None:
            channel.close()

    def _is_behind_session(self, channel: Channel) -> bool:
        """Return whether the daemon fails to catch up with the client's session token within `DEGRADED_S`.

        Raises `PeernodeError`.
        """
        channel.timeout_s = DEGRADED_S
        try:
            channel.call(requests.token(self._session.token))
        except TimedOut:
            return True
        finally:
            channel.timeout_s = TIMEOUT_S
        return False


class NodeDiscovery:
    """Periodically adds new nodes to a pool and removes nodes that have disappeared."""

    def __init__(self, nodes: DiscoverableNodes) -> None:
        self._nodes = nodes
        self._discovered: set[str] = set()
        self._background, self._lock = BackgroundThread(self._refresh_loop), PerProcess(SignalSafeLock)

    def start(self) -> None:
        """On the first call in a process, discover nodes and start the refresh thread. Raises `PeernodeError`."""
        if not self._background.is_started:
            self._refresh()
            self._background.ensure_started()

    def stop(self) -> None:
        self._background.stop()

    def _refresh_loop(self, sleep: InterruptibleSleep) -> None:
        while sleep(PROBE_INTERVAL_S):
            with suppress(PeernodeError):  # keep the current nodes
                self._refresh()

    def _refresh(self) -> None:
        with self._lock():  # Otherwise concurrent callers would each open a discovery connection.
            current = self._nodes.found()
            for node in current - self._discovered:
                self._nodes.add(node)
            for node in self._discovered - current:
                self._nodes.remove(node)
            self._discovered = current
