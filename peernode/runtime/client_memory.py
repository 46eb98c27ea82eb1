"""One budget for the memory that the clients of all ports hold.

Each frontend slows down or refuses clients that have too much in flight. Those limits multiply, though, and do not
cover what a connection sets up and leaves, such as subscriptions and uploads. So every connection also has an
account. When all accounts together exceed the budget, the client that holds most is disconnected. Refusing the next
request instead would let one client lock out all others.

The accounts are added up only after some growth, which keeps this out of the path of ordinary requests.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from math import inf

from ..limits import CLIENT_MEMORY_BYTES_MAX, CLIENT_MEMORY_STEP_BYTES, CLIENT_REFUSED_ALERT_S
from .runtime import Runtime


class Account:
    """The memory of one connection: `pinned_bytes`, and what `buffered_bytes` returns.

    `client` describes the user, host or process, and `disconnect` must free the memory.
    """

    def __init__(
        self,
        memory: ClientMemory,
        client: Callable[[], str],
        disconnect: Callable[[], None],
        buffered_bytes: Callable[[], int] = int,
    ) -> None:
        self._memory = memory
        self.client = client
        self.disconnect = disconnect
        self.buffered_bytes, self.pinned_bytes = buffered_bytes, 0
        self._reported_bytes = 0
        memory.accounts[self] = None

    def pin(self, size: int) -> None:
        """Add `size` bytes, which may be negative, to what the connection holds."""
        self.pinned_bytes += size
        self._memory.note_growth(size)

    def update(self) -> None:
        """Take note of `buffered_bytes`. Call this when it may have grown by much, and will stay for a while."""
        before, self._reported_bytes = self._reported_bytes, self.buffered_bytes()
        self._memory.note_growth(self._reported_bytes - before)

    def close(self) -> None:
        self._memory.accounts.pop(self, None)


class ClientMemory:
    """The accounts of a daemon's client connections."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.accounts: dict[Account, None] = {}
        self._growth_bytes = 0
        self._last_culprit, self._disconnected_s = "", -inf

    @property
    def recent_culprit(self) -> str:
        """The client that was recently disconnected for holding most of the budget, or an empty string."""
        is_recent = self._runtime.environment.now().mono_s < self._disconnected_s + CLIENT_REFUSED_ALERT_S
        return self._last_culprit if is_recent else ""

    def note_growth(self, size: int) -> None:
        before, self._growth_bytes = self._growth_bytes, self._growth_bytes + max(0, size)
        if before < CLIENT_MEMORY_STEP_BYTES <= self._growth_bytes:
            self._runtime.nursery.start_soon(self._enforce)  # the caller may be the one to be disconnected

    async def _enforce(self) -> None:
        """Close the largest connections of the largest client, until the rest is within the budget."""
        self._growth_bytes = 0
        sizes = {account: account.pinned_bytes + account.buffered_bytes() for account in self.accounts}
        if (excess := sum(sizes.values()) - CLIENT_MEMORY_BYTES_MAX) <= 0:
            return
        totals, connections = Counter[str](), defaultdict[str, list[Account]](list)
        for account in sorted(sizes, key=sizes.__getitem__):
            totals[client := account.client()] += sizes[account]
            connections[client].append(account)
        while excess > 0:
            client = max(totals, key=totals.__getitem__)
            account = connections[client].pop()
            self._runtime.log.repeated("client.memory_exceeded", client, client=client)
            self._last_culprit, self._disconnected_s = client, self._runtime.environment.now().mono_s
            totals[client] -= sizes[account]
            excess -= sizes[account]
            account.close()
            account.disconnect()
        self._runtime.flush_clients()
