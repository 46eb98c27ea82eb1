"""A testbed with the members a and b, and the leaf l, which reads `prices` and writes `sales`."""

from collections.abc import Iterable
from typing import Any

from ..harness.leaves import invite_leaf
from .testbed import BATCH_KEYS, SMALL_DISK_MIB, Testbed, await_none

LEAF, PRICES, SALES = "l", "prices", "sales"
COUNTER = "total"
SHORT_SILENCE = "from peernode.protocol import network_profile as it\nit.LEAF_PING_S[it.Network.LAN] = 3.0\n"
"""A patch with which both ends give up a silent link after nine seconds."""


class LeafTestbed(Testbed):
    """Records the keys that clients were told are stored. None is removed, and each sale increments `COUNTER`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.omit("c")
        self.add(LEAF)
        self.nodes["b"].options = ["--seed", self.nodes["a"].address]
        self.keys: dict[str, set[str]] = {PRICES: set(), SALES: set()}
        self.settled: dict[str, set[str]] = {PRICES: set(), SALES: set()}
        """The keys that the leaf had before the fault began."""
        self.increments = 0
        self.grants = [f"read {PRICES}", f"write {SALES}"]
        """The grants with which the leaf is enrolled."""
        self.has_refused_writes = False

    def omit(self, name: str) -> None:
        del self.nodes[name]
        self.truth.members.remove(name)
        self.truth.down.remove(name)

    @property
    def hubs(self) -> str:
        return "".join(it for it in self.nodes if it != LEAF)

    @property
    def serving(self) -> set[str]:
        """The members that can serve the leaf."""
        return self.truth.reached_by(LEAF) - {LEAF} if LEAF in self.truth.running else set()

    def form(self) -> None:
        """Start the leaf before b, so that a is its member, and write the keys that every claim must account for."""
        self.start("a")
        self.await_ready("a")
        self.enroll()
        self.start(self.hubs[1:] + LEAF)
        self.await_ready(self.hubs[1:] + LEAF)
        self.write(self.hubs + LEAF * (f"write {SALES}" in self.grants))
        self.settle()
        await_none(self.unlisted, "the leaf to be listed as current")
        self.settled = {keyspace: {*keys} for keyspace, keys in self.keys.items()}

    def enroll(self) -> None:
        ticket = invite_leaf(self.nodes["a"].daemon, "shop", *self.grants)
        self.nodes[LEAF].options = ["--leaf", "--ticket", ticket]

    def write(self, names: Iterable[str], *_: object, exceeds_small_disk: bool = False) -> None:
        """Write new sales through the leaf, and new prices through a member."""
        value = b"v" * ((SMALL_DISK_MIB << 20) // (BATCH_KEYS - 1) if exceeds_small_disk else 1)
        for name in names:
            keyspace, number = SALES if name == LEAF else PRICES, next(self._numbers)
            keys = [f"{number}-through-{name}/{it}" for it in range(BATCH_KEYS)]
            for part in ([it] for it in keys) if exceeds_small_disk else [keys]:
                items = dict.fromkeys(part, value)
                self.insist(name, lambda it, items=items, to=keyspace: it.put_many(items, keyspace=to))
            self.keys[keyspace] |= {*keys}
            if name == LEAF:
                self.insist(name, lambda it: it.incr(COUNTER, keyspace=SALES))
                self.increments += 1
        self.truth.restarted.clear()

    def settle(self) -> None:
        await_none(
            lambda: {it: lacks for it in self.truth.running if (lacks := self.lacks(it))}, "all writes"
        )
        await_none(lambda: self.call(LEAF, "sync.status")["reasons"], "the leaf to be in sync")

    def lacks(self, name: str) -> list[str]:
        return [it for it, keys in self.keys.items() if keys - (self.listing(name, it) or set())]

    def is_listed_as_current(self, member: str) -> bool:
        return any(it["current"] for it in self.insist(member, lambda it: it.call("leaf.list"))["items"])

    def unlisted(self) -> list[str]:
        return [it for it in self.hubs if not self.is_listed_as_current(it)]
