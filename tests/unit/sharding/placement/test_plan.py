"""Properties of the planning function, over seeded random histories of the members."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from peernode.protocol.features.sharding.placement.plan import Candidate, Plan, plan
from peernode.protocol.limits import PLAN_WORK_PER_TURN_MAX


def loads(table):
    return Counter(node for row in table for node in row)


def history(seed, capacities=(1024,)):
    """Yield (previous table, new table, candidates, replicas) as members come, go and change."""
    rng = Random(seed)
    shards, replicas, zones = rng.choice([1, 4, 16, 33]), rng.randint(1, 4), rng.choice([1, 2, 3, 5])
    table, candidates, capacity = [[]] * shards, {}, rng.choices(capacities, k=10)
    for _ in range(12):
        node, zone = rng.randrange(10), str(rng.randrange(zones))
        candidates[node] = Candidate(
            rng.choice([0.5, 1, 1, 2]), zone, capacity[node], is_away=rng.random() < 0.1
        )
        if rng.random() < 0.2:
            del candidates[rng.choice(sorted(candidates))]
        previous, table = table, plan(table, candidates, replicas)
        yield previous, table, candidates, replicas


@pytest.mark.parametrize("seed", range(25))
def test_plans_are_complete_stable_and_spread_over_zones(seed):
    """While an assigned member is away, replicas are only added, and never to a member that is away."""
    for previous, table, candidates, replicas in history(seed):
        present = {node for node, it in candidates.items() if not it.is_away}
        zones = {candidates[node].zone for node in present}
        assert plan(table, candidates, replicas) == table
        for old, row in zip(previous, table, strict=True):
            assert min(replicas, len(present)) <= len(row) == len({*row} & candidates.keys()) <= replicas
            assert {*row} - {*old} <= present
            if loads(table).keys() <= present:
                assert len({candidates[node].zone for node in row}) == min(len(row), len(zones))
            else:
                assert {*old} & candidates.keys() <= {*row}


@pytest.mark.parametrize("seed", range(10))
def test_no_member_gets_more_than_its_capacity(seed):
    """The plan is stable even if some shards remain short of replicas."""
    for _, table, candidates, replicas in history(seed, capacities=(0, 3, 10)):
        assert all(load <= candidates[node].capacity for node, load in loads(table).items())
        assert plan(table, candidates, replicas) == table


def test_replicas_and_primaries_follow_the_weights():
    """A member of weight 2 gets twice the share."""
    table = plan([[]] * 30, {node: Candidate(weight) for node, weight in enumerate((2, 1, 1, 1))}, 2)
    assert loads(table) == {0: 24, 1: 12, 2: 12, 3: 12}
    assert Counter(row[0] for row in table) == {0: 12, 1: 6, 2: 6, 3: 6}


def test_a_join_in_a_large_cluster_is_planned_in_short_steps():
    """The result is even, and only the new member copies anything."""
    candidates = {node: Candidate(zone=str(node % 4)) for node in range(200)}
    first = Plan([[]] * 256, dict(list(candidates.items())[:-1]), 3)
    assert max(first.steps()) < PLAN_WORK_PER_TURN_MAX
    table = plan(first.table, candidates, 3)
    assert set(loads(table).values()) == {3, 4}
    assert {node for old, row in zip(first.table, table, strict=True) for node in {*row} - {*old}} == {199}


@pytest.mark.parametrize("seed", range(20))
def test_a_member_without_room_is_the_last_resort(seed):
    """It is assigned a shard that it lacks only if no other member can take it, and such a plan is stable."""
    for _, table, candidates, replicas in history(seed):
        if not candidates:
            continue
        full = min(candidates)
        held = frozenset(index for index, row in enumerate(table) if full in row and index % 2)
        changed = candidates | {full: replace(candidates[full], room_for=held)}
        available = {node for node, it in changed.items() if not it.is_away}

        result = plan(table, changed, replicas)

        assert list(map(len, result)) == list(map(len, table))
        assert all(
            available <= {*row} for index, row in enumerate(result) if full in row and index not in held
        )
        assert plan(result, changed, replicas) == result


@pytest.mark.parametrize(
    ("zones", "replicas", "expected"),
    [
        (["a", "b", ""], 2, {"a", "b"}),
        (["", "", "a", "a", "b", "c"], 3, {"a", "b", "c"}),
        (["a", "a", "a", ""], 2, {"a", ""}),
        (["a", "a", "b", "b", ""], 3, {"a", "b", ""}),
    ],
)
def test_member_without_a_zone_is_no_zone_of_its_own(zones, replicas, expected):
    """It gets a replica only if the known zones do not suffice, also in a plan that began without any tags."""
    candidates = {node: Candidate(zone=zone) for node, zone in enumerate(zones)}
    untagged = plan([[]] * 16, dict.fromkeys(candidates, Candidate()), replicas)
    for previous in ([[]] * 16, untagged):
        table = plan(previous, candidates, replicas)
        assert all({zones[node] for node in row} == expected for row in table)
        assert plan(table, candidates, replicas) == table


def test_zones_do_not_matter_for_a_single_replica():
    """A member without a zone gets its share of a keyspace that cannot be spread anyway."""
    assert loads(plan([[]] * 16, {0: Candidate(zone="a"), 1: Candidate()}, 1)) == {0: 8, 1: 8}
