"""Checks that the core's shortcuts change nothing: a seed gives the same rows, digests and replies without each.

`python -m tests.sim.cluster.shortcut_runs --seeds 100` runs many seeds.
"""

import argparse
import sys
from collections.abc import Callable
from hashlib import blake2b

import pytest

from peernode.protocol.collections.cache import CollectionCache
from peernode.protocol.collections.writer import CollectionWriter
from peernode.protocol.core.effects import Reply, Stage
from peernode.protocol.kv.counters.sums import CounterSums
from peernode.protocol.node import Node
from peernode.protocol.replica.digests import StoreDigests

from .collection_runs import CollectionSwarm
from .simulation import Swarm
from .tombstone_runs import GcSwarm

Switch = tuple[type, str]
SUMS, UPDATES = (CounterSums, "is_enabled"), (CollectionCache, "skips_updates")
HEADERS, HASHES = (CollectionWriter, "skips_headers"), (StoreDigests, "skips_replaced")
SWITCHES: dict[Callable[[int], Swarm], tuple[Switch, ...]] = {
    CollectionSwarm: (UPDATES, HEADERS, HASHES),
    GcSwarm: (SUMS,),
}
"""For each simulation, the shortcuts that it uses."""


def fingerprint(scenario: Callable[[], object], without: Switch | None = None) -> str:
    """Hash the result of a scenario, and all replies and staged rows of its nodes. The rows include the digests."""
    hasher, finish = blake2b(digest_size=16), Node.finish

    def finish_and_record(node: Node, turn):
        effects = finish(node, turn)
        for effect in effects:
            if isinstance(effect, Stage | Reply):
                hasher.update(repr(effect.rows if isinstance(effect, Stage) else effect.outcome).encode())
        return effects

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Node, "finish", finish_and_record)
        if without is not None:
            patch.setattr(*without, False)
        hasher.update(repr(scenario()).encode())
    return hasher.hexdigest()


def visible_shortcuts(scenario: Callable[[], object], switches: tuple[Switch, ...]) -> list[str]:
    """Return the names of the switches that change the fingerprint of a scenario."""
    expected = fingerprint(scenario)
    return [f"{it[0].__name__}.{it[1]}" for it in switches if fingerprint(scenario, it) != expected]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.cluster.shortcut_runs", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first-seed", type=int, default=0)
    options, failures = parser.parse_args(), 0
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        for swarm, switches in SWITCHES.items():
            names = visible_shortcuts(lambda swarm=swarm, seed=seed: swarm(seed).run(), switches)
            failures += bool(names)
            print(f"seed {seed}, {swarm.__name__}: {', '.join(names) or 'equal'}", flush=True)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
