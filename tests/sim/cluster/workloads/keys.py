"""The basic key-value workload of a simulation: random puts and deletes."""

from collections.abc import Iterator
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING

from peernode.protocol.inputs import Delete, Input, Put, WriteKeys
from peernode.protocol.outcomes import KeyAbsent, Written

from ..checks import require

if TYPE_CHECKING:
    from ..hosts import Host
    from ..simulation import Swarm


def send_random_writes(swarm: Swarm) -> None:
    """Send one write, or several in one input batch, to a random node."""
    host = swarm.rng.choice(list(swarm.hosts.values()))
    if host.node is not None:
        writes = [random_write(swarm, host) for _ in range(swarm.rng.choice((1, 1, 1, 2, 5)))]
        swarm.handle(host, *in_batches(writes))


def in_batches(writes: list[Put | Delete]) -> Iterator[Input]:
    """Combine consecutive puts without options into one `WriteKeys`, as the frontends do."""
    for is_plain, group in groupby(writes, is_plain_put):
        if is_plain:
            puts = [it for it in group if isinstance(it, Put)]
            keys, values = [it.key for it in puts], [it.value for it in puts]
            yield WriteKeys(partial(respond_to_each, puts), "default", keys, values, [0] * len(puts))
        else:
            yield from group


def is_plain_put(write: Put | Delete) -> bool:
    return isinstance(write, Put) and write == Put(write.ref, write.keyspace, write.key, write.value)


def respond_to_each(puts: list[Put], outcome: object) -> None:
    """Pass on the outcome of a batch. Each put must have its own entry, newer than its key's earlier ones (D3)."""
    outcomes = [outcome] * len(puts)
    if isinstance(outcome, Written):
        by_age = sorted(outcome.entries, key=lambda it: (it.key, it.hlc))
        require(
            [(it.key, it.value) for it in outcome.entries] == [(it.key, it.value) for it in puts]
            and by_age == sorted(outcome.entries, key=lambda it: it.key),
            "D3: the entries of a batch differ from its writes, or are out of order",
        )
        outcomes = [Written((entry,)) for entry in outcome.entries]
    for put, own_outcome in zip(puts, outcomes, strict=True):
        assert callable(put.ref)
        put.ref(own_outcome)


def random_write(swarm: Swarm, host: Host) -> Put | Delete:
    swarm.stats["asked"] += 1
    key = f"k{swarm.rng.randrange(swarm.plan.keys)}".encode()
    in_memory = swarm.rng.random() < 0.2
    acknowledged = (
        swarm.checks.acknowledged_in_memory if in_memory else partial(swarm.checks.acknowledged, host)
    )

    def on_response(outcome: object) -> None:
        swarm.trace("answer", host.name, type(outcome).__name__)
        if isinstance(outcome, Written):
            swarm.stats["acked"] += 1
            acknowledged(outcome.entry)
        elif not isinstance(outcome, KeyAbsent):
            swarm.stats["refused"] += 1

    if swarm.rng.random() < 0.15 and not in_memory:
        return Delete(on_response, "default", key)
    ttl = swarm.rng.choice([None, None, None, swarm.rng.randint(1, 20_000)])
    value = swarm.rng.randbytes(swarm.plan.value_bytes)
    if swarm.plan.tied and swarm.rng.random() < swarm.plan.tied:
        return Put(on_response, "default", key, value, while_alive=True, silence_s=int(key[1:]) % 2)
    return Put(on_response, "default", key, value, ttl, in_memory=in_memory)
