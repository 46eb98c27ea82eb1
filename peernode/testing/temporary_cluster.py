"""`TemporaryCluster`: a local cluster that belongs to one process, with faults and ways to wait for their effects."""

import inspect
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Literal

from ..client import Client, Closed, PeernodeError, TimedOut
from ..client.calls.requests import Duration, seconds
from ..client.connect import patience_for
from ..sandbox import ClusterError, LocalCluster, NodeView
from ..system.boot_clock import monotonic_s
from ..system.self_closing import SelfClosing
from .keeper import CLUSTER, Keeper

__tracebackhide__ = True  # pytest shows the line of the test instead


WAIT_S = 30.0
"""The default limit of a wait. It leaves a busy machine time to declare a member dead."""

WAIT_POLL_S = 0.02

LOG_TAIL_LINES = 50
LOG_TAIL_BYTES = 10_000
"""The most of each node's log that the report of a failure shows."""


class TemporaryCluster(SelfClosing):
    """The nodes n1 to n`count`, which listen on 127.0.0.1 and keep their data in a temporary directory.

    They end with `close`, or with this process. `redis` and `http` open those ports, and `conditions`
    has one or more values of `run --conditions`. A node keeps its addresses
    through `restart` and `reset`. Methods raise `PeernodeError`. The pytest fixtures pass a `keeper` that outlives
    the cluster, so that the next one starts quickly and has the same addresses.
    """

    def __init__(
        self,
        count: int = 3,
        *,
        redis: bool = False,
        http: bool = False,
        conditions: str | Sequence[str] = (),
        keeper: Keeper | None = None,
    ) -> None:
        if count < 1:
            raise ClusterError(f"a cluster needs at least one node, not {count}", code="invalid")
        self.names = tuple(f"n{number}" for number in range(1, count + 1))
        """The names of the nodes."""
        self._redis, self._http = redis, http
        self._conditions = [conditions] if isinstance(conditions, str) else conditions
        self._keeper, self._owns_keeper = keeper or Keeper(), keeper is None
        self._sandbox: LocalCluster | None = LocalCluster(
            CLUSTER, home=self._keeper.home, launcher=self._keeper
        )
        self._clients: dict[str, _SharedClient] = {}
        try:
            self.reset()
        except BaseException as error:
            for name, tail in self.log_tails().items():
                error.add_note(f"The log of {name}:\n{tail}")
            self.close()
            raise

    def close(self) -> None:
        """Close the clients, kill the nodes, and delete their data."""
        if self._sandbox is None:
            return
        self._sandbox = None
        for client in self._clients.values():
            client.close()
        if self._owns_keeper:
            self._keeper.close()
        else:
            self._keeper.clear()

    def reset(self) -> None:
        """Replace the cluster with a new, empty one, whose nodes all run and see each other."""
        cluster = self._cluster
        self._keeper.clear()
        self._keeper.open()
        cluster.up(len(self.names), redis=self._redis, http=self._http, conditions=self._conditions)

    # Access

    def client(self, name: str = "n1") -> Client:
        """Return a blocking client of one node. It outlasts restarts, and closes with the cluster."""
        if name not in self._clients or self._clients[name].is_closed:
            path = Path(self.address(name))
            patience = patience_for(None, lazy=True)
            self._clients[name] = _SharedClient(lambda: path, patience=patience, password=False)
        return self._clients[name]

    def address(self, name: str = "n1", kind: Literal["socket", "redis", "http"] = "socket") -> str:
        """Return the path of a node's socket, or the HOST:PORT of its Redis or HTTP port."""
        if kind not in ("socket", "redis", "http"):
            raise ClusterError(f"{kind!r} is no kind of address: use socket, redis or http", code="invalid")
        if (address := self._node(name)[kind]) is None:
            hint = f"create the cluster with {kind}=True"
            raise ClusterError(f"{name} has no {kind} port", code="invalid", hint=hint)
        return address

    def state(self, name: str, *, seen_by: str = "n1") -> str:
        """Return a node's state in the member list of another: `alive`, `stalled`, `suspect`, `dead` or `left`.

        It is `unknown` if that list lacks the node.
        """
        self._node(name)
        states = {member["name"]: member["state"] for member in self.client(seen_by).members()}
        return states.get(name, "unknown")

    def log(self, name: str = "n1") -> str:
        """Return all that a node has logged."""
        return self._cluster.logs(_names([name]))[name].read_text(errors="replace")

    def log_tails(self) -> dict[str, str]:
        """Return the end of the log of each node that has been started, for the report of a failure."""
        logs = self._sandbox.logs() if self._sandbox is not None and self._sandbox.nodes() else {}
        return {name: _tail(log) for name, log in logs.items() if log.exists()}

    # Faults

    def kill(self, name: str, *names: str) -> None:
        """End the nodes with SIGKILL. They keep their data."""
        self._cluster.kill(_names([name, *names]))

    def restart(self, name: str, *names: str) -> None:
        """Stop the nodes if they run, start them, and wait until they are ready."""
        self._cluster.restart(_names([name, *names]))

    def pause(self, name: str, *names: str) -> None:
        """Freeze the nodes with SIGSTOP. Their connections stay open."""
        self._cluster.pause(_names([name, *names]))

    def resume(self, name: str, *names: str) -> None:
        """Let paused nodes continue."""
        self._cluster.resume(_names([name, *names]))

    def partition(self, *groups: Iterable[str]) -> None:
        """Drop all packets between the `groups` of nodes, as in `partition(["n1", "n2"], ["n3"])`.

        Unlisted nodes form one more group. Clients still reach every node. This replaces an earlier partition.
        No node may be paused at this moment.
        """
        for group in groups:
            if isinstance(group, str):
                hint = 'to cut n3 off from the others, write: partition(["n3"])'
                raise ClusterError(
                    f"a group must be a list of names, not the string {group!r}", code="invalid", hint=hint
                )
        sides = [_names(group) for group in groups]
        # Naming the rest makes a paused node an error: it would receive what crosses the cut before it resumes.
        rest = [name for name in self.names if not any(name in side for side in sides)]
        self._cluster.partition([*sides, rest])

    def heal(self) -> None:
        """End the partition. The nodes then reconnect, for which `wait_converged` waits."""
        self._cluster.heal()

    # Waiting

    def wait_until[T](self, condition: Callable[[], T | None], timeout_s: Duration = WAIT_S) -> T:
        """Call `condition` until it returns a true value, and return that value. Raises `TimedOut`.

        A `PeernodeError` that is `retryable` counts as false, so the condition may use a node that is recovering.
        """
        if not callable(condition):
            hint = 'pass a function, as in: wait_until(lambda: client.get("key"))'  # type: ignore[unreachable]
            raise ClusterError(
                f"the condition must be a function, not {condition!r}", code="invalid", hint=hint
            )
        return _wait(condition, "the condition to hold", monotonic_s(), seconds(timeout_s))

    def wait_converged(self, timeout_s: Duration = WAIT_S) -> None:
        """Wait until the running nodes see each other as alive, and each has every write that any has now.

        Dead and paused nodes are left out. Raises `TimedOut`, which a partition between running nodes always causes.
        """
        began_s, limit_s = monotonic_s(), seconds(timeout_s)
        running = {node["name"]: node for node in self._cluster.nodes() if node["state"] == "running"}

        def wait[T](condition: Callable[[], T | None], goal: str) -> T:
            return _wait(condition, goal, began_s, limit_s)

        for one, other in permutations(running, 2):
            wait(
                partial(self._is_healed, one, other), f"heal() to end the partition between {one} and {other}"
            )
        tokens = {name: wait(self.client(name).token, f"{name} to answer") for name in running}
        for one, other in permutations(running, 2):
            client = self.client(other)
            wait(partial(client.token, after=tokens[one]), f"{other} to receive the writes of {one}")
            wait(partial(self._sees_alive, other, one), f"{other} to see {one} as alive")

    @property
    def _cluster(self) -> LocalCluster:
        if self._sandbox is None:
            raise Closed("this cluster is closed", hint="create a new one")
        return self._sandbox

    def _is_healed(self, one: str, other: str) -> bool:
        return one not in self._node(other)["faults"]

    def _sees_alive(self, one: str, other: str) -> bool:
        return self.state(other, seen_by=one) == "alive"

    def _node(self, name: str) -> NodeView:
        return self._cluster.node(*_names([name]))


class _SharedClient(Client):
    """A client that tells whether a test has closed it, as a `with` block does, so that it can be replaced."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True
        super().close()


def _names(names: Iterable[object]) -> list[str]:
    listed = []
    for name in names:
        if not isinstance(name, str):
            hint = 'give each name as a string of its own, as in: kill("n1", "n2")'
            raise ClusterError(f"{name!r} is not the name of a node", code="invalid", hint=hint)
        listed.append(name)
    return listed


def _wait[T](condition: Callable[[], T | None], goal: str, began_s: float, timeout_s: float) -> T:
    while True:
        cause = None
        try:
            if inspect.iscoroutine(result := condition()):
                result.close()
                hint = "use a blocking client in it, such as the cluster's client()"
                raise ClusterError("the condition must not be asynchronous", code="invalid", hint=hint)
            if result:
                return result
        except PeernodeError as error:
            if not error.retryable:
                raise
            cause = error
        if monotonic_s() - began_s > timeout_s:
            reason = f": {cause.message}" if cause else ""
            raise TimedOut(f"waited {timeout_s:g} s for {goal}{reason}") from cause
        time.sleep(WAIT_POLL_S)


def _tail(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
        return "\n".join(file.read(LOG_TAIL_BYTES).decode(errors="replace").splitlines()[-LOG_TAIL_LINES:])
