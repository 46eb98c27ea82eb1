"""A seeded storm of bursts, cancellations, stalls and kills, which judges what the callers of one client were told.

- S1: Without a fault, no call fails. With one, every error is retryable.
- S2: A read returns a value that was written to its key, and no other call's response.
- S3: Every acknowledged write is stored in the end.
- S4: A counter has every acknowledged increment, and beyond those only some whose outcome was unknown.
- S5: After a fault, the client recovers, whichever method the program calls.
"""

from collections import Counter
from functools import partial
from random import Random

import anyio

from peernode import PeernodeError, UnknownOutcome

from ....waiting import wait_until
from ...harness.ordering import paused
from .forms import gather, in_thread, outcome_of, unique

SIZES = (1, 100, 4000, 100_000, 256 * 1024)
PATIENT_S = 15.0
"""The timeout of calls that must succeed. It only turns a hang into a failure."""
HURRIED_S = 0.3
RECOVERY_CALLS_MAX = 4


class Violation(AssertionError):
    """A caller was told something false, or was left without an answer."""


def require(condition, text):
    if not condition:
        raise Violation(text)


def value_of(key, size):
    return (key.encode() * (size // len(key) + 1))[:size]


class Storm:
    """One run. Each key is written once, with a value that follows from its name."""

    def __init__(self, rig, form, seed):
        self.rig, self.form, self.random = rig, form, Random(seed)
        self.prefix = unique("storm")
        self.stored = {f"{self.prefix}/stock/{size}": size for size in SIZES}
        self.acknowledged = dict(self.stored)
        self.increments, self.unknown_increments = Counter(), Counter()
        self.count = 0

    async def run(self):
        self.random.shuffle(daemons := [*self.rig.all])
        self.victim = daemons[0]
        with self.victim.connect() as owner:
            owner.put_many({key: value_of(key, size) for key, size in self.stored.items()}, acks=2)
        self.random.shuffle(rounds := [self.calm, self.cancellations, self.stall, self.kill])
        try:
            async with self.rig.connect(self.form, *daemons, timeout_s=PATIENT_S) as self.node:
                for play in (*rounds, self.calm):
                    await play()
        finally:
            self.rig.restore()
        await in_thread(self.judge_stored_data)

    # Rounds

    async def calm(self):
        """A burst in which more responses than the daemon buffers precede large writes."""
        flood = [partial(self.get, SIZES[-1])] * 60 + [partial(self.put, SIZES[-1])] * 3
        for outcome in await gather(flood + self.draw_calls(60) + [self.commit_repeatedly]):
            require(not isinstance(outcome, PeernodeError), f"S1: a call failed without a fault: {outcome!r}")

    async def cancellations(self):
        """A burst in which half of the calls give up early. Blocking calls cannot be cancelled once they run."""

        async def give_up(call, after_s):
            with anyio.move_on_after(after_s):
                await call()

        calls = [
            self.random.choice([call, partial(give_up, call, self.random.choice([0, 0.001, 0.01, 0.05]))])
            for call in self.draw_calls(120)
        ]
        for outcome in await gather(calls):
            require(
                not isinstance(outcome, PeernodeError), f"S1: a cancellation failed another call: {outcome!r}"
            )

    async def stall(self):
        self.node.client.timeout_s = HURRIED_S
        with paused(self.victim.pid):
            self.judge_errors(await gather(self.draw_calls(100)))
        self.node.client.timeout_s = PATIENT_S
        await self.recover()

    async def kill(self):
        """Kill a daemon during a burst. That of a `Cluster` has the only copy of the client's last writes."""

        async def strike():
            await anyio.sleep(self.random.uniform(0, 0.05))
            self.victim.kill()

        if self.form.is_pooled:
            await self.write_only_to_victim()
            self.victim.kill()
            await self.recover()
            self.judge_errors(await gather(self.draw_calls(40)))
        else:
            self.node.client.timeout_s = 10 * HURRIED_S
            self.judge_errors(await gather([strike, *self.draw_calls(100)]))
            self.node.client.timeout_s = PATIENT_S
        await in_thread(self.rig.restore)
        await self.recover()

    async def write_only_to_victim(self):
        others = [self.form.node_name(daemon) for daemon in self.rig.all if daemon is not self.victim]
        for other in others:
            self.node.pool.remove(other)
        await self.recover()
        self.rig.isolate(self.victim)
        await self.put(1)
        for other in others:
            self.node.pool.add(other)

    async def recover(self):
        """Call one method, which need not be a plain call, until it succeeds."""
        calls = {
            "transact": self.increment,
            "put_many": self.put_many,
            "get_many": self.get_many,
            "scan": partial(self.node.scan, f"{self.prefix}/none"),
            "watch": partial(self.node.watched, f"{self.prefix}/none"),
        }
        name = self.random.choice(list(calls))
        for _ in range(RECOVERY_CALLS_MAX):
            if not isinstance(outcome := await outcome_of(calls[name]), PeernodeError):
                return
        raise Violation(f"S5: {name} keeps failing: {outcome!r}")

    # Calls

    def draw_calls(self, count):
        def draw():
            size = self.random.choice(SIZES)
            calls = [
                partial(self.get, size),
                partial(self.put, size),
                self.increment,
                self.put_many,
                self.get_many,
            ]
            return self.random.choices(calls, [8, 4, 2, 1, 1])[0]

        return [draw() for _ in range(count)]

    def new_key(self):
        self.count += 1
        return f"{self.prefix}/{self.count}"

    async def get(self, size):
        key = f"{self.prefix}/stock/{size}"
        item = await self.node.get(key)
        require(item is not None and item.value == value_of(key, size), f"S2: {key} has a wrong value")

    async def get_many(self):
        values = [item and item.value for item in await self.node.get_many(list(self.stored))]
        require(values == [value_of(*pair) for pair in self.stored.items()], "S2: get_many has wrong values")

    async def put(self, size):
        key = self.new_key()
        await self.node.put(key, value_of(key, size))
        self.acknowledged[key] = size

    async def put_many(self):
        keys = [self.new_key() for _ in range(20)]
        await self.node.put_many({key: value_of(key, 1000) for key in keys})
        self.acknowledged |= dict.fromkeys(keys, 1000)

    async def increment(self):
        key = f"{self.prefix}/counter/{self.random.randrange(10)}"
        self.unknown_increments[key] += 1  # stays so if the call is cancelled
        try:
            await self.node.increment("bank", key, wait=self.node.client.timeout_s)
            self.increments[key] += 1
        except PeernodeError as error:
            self.unknown_increments[key] -= not isinstance(error, UnknownOutcome)
            raise
        self.unknown_increments[key] -= 1

    async def commit_repeatedly(self):
        """Keep using a transaction after its commit, until that is refused."""
        key, transaction = self.new_key(), await self.node.transaction("bank")
        for _ in range(3):
            count = int(await self.node.invoke(transaction.get, key) or 0)
            try:
                transaction.put(key, str(count + 1))
            except PeernodeError:
                return
            await self.node.invoke(transaction.commit)
            self.increments[key] += 1

    # Judgements

    def judge_errors(self, outcomes):
        for outcome in outcomes:
            if isinstance(outcome, PeernodeError):
                require(outcome.retryable, f"S1: an outage caused a final error: {outcome!r}")

    def judge_stored_data(self):
        with self.rig.first.connect() as owner:
            wait_until(lambda: owner.sync_status()["in_sync"], what="the daemons to be in sync")
            stored = {item.key.decode(): item.value for item in owner.scan(self.prefix)}
            for key, size in self.acknowledged.items():
                require(
                    stored.get(key) == value_of(key, size), f"S3: {key} was acknowledged and is not stored"
                )
            for key in self.increments | self.unknown_increments:
                item = owner.get(key, keyspace="bank", level="quorum")
                extra = int(item.value if item else 0) - self.increments[key]
                require(0 <= extra <= self.unknown_increments[key], f"S4: {key} is off by {extra}")
