"""Clients that wait for a lock, on whole daemons in virtual time. They use the real client's `LockWait`.

Besides L1 and L3 of test_leases.py, which hold whatever the queues do:

- Q1: waiters get the lock in the order of their arrival.
- Q2: a lock that is free stays so only briefly while a live client waits.
"""

from collections import Counter
from math import inf
from random import Random

import pytest
import trio

from peernode.client import lock_timing
from peernode.client.errors import NoDaemon, PeernodeError
from peernode.features.locks import waiting
from peernode.features.locks.limits import ANNOUNCEMENT_LIFE_S, PLACE_KEPT_S
from peernode.features.locks.queue import QUEUES, LockQueues

from ..mutation import caught_by, mutants_of, noop, scripts_of
from .lease_scripts import WAIT_S, script

PROMPT_S = 0.1


async def start(cluster):
    cluster.patch.setattr(lock_timing, "monotonic_s", trio.current_time)
    hosts = await cluster.start("lan lan lan")
    await cluster.must_acquire(hosts[0])
    return hosts


async def wait_for_lock(cluster, host, wait_s=inf, ttl_s=10.0):
    """Return whether the lock was granted within `wait_s`."""
    attempts = lock_timing.LockWait(ttl_s, wait_s, outlives_daemon=True)
    while True:
        params = {name: value for name, value in attempts.params(10).items() if value}
        if await cluster.acquire(host, ttl_s=ttl_s, **params):
            return True
        refusal = cluster.refusal
        error = PeernodeError(
            "", code=refusal.code, retryable=refusal.retryable, details=dict(refusal.details)
        )
        try:
            await trio.sleep(attempts.pause_s(error))
        except PeernodeError:
            return False


async def hand_over(cluster, holder, waiter, within_s):
    """Release the lock while `waiter` waits for it."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_lock, cluster, waiter)
        await trio.sleep(PROMPT_S)
        await cluster.release(holder)
        released_s = trio.current_time()
        nursery.cancel_scope.deadline = released_s + within_s
    assert trio.current_time() < released_s + within_s, "Q2: the lock stays free"


@script
async def waiters_arrive_in_turn(cluster):
    """They wait for longer than one request does. Each queues again as soon as it has released the lock."""
    hosts, turns = await start(cluster), []

    async def client(number):
        for _ in range(3):
            await wait_for_lock(cluster, hosts[number % 3])
            turns.append(number)
            await cluster.release(hosts[number % 3])

    order = [4, 1, 0, 7, 2, 5, 3, 8, 6]
    async with trio.open_nursery() as nursery:
        for number in order:
            nursery.start_soon(client, number)
            await trio.sleep(0.3)
        await cluster.release(hosts[0])
    assert turns == order * 3, f"Q1: {turns}"
    await trio.sleep(PROMPT_S)
    assert not any(QUEUES.get(api)._queues or QUEUES.get(api)._announced for api in cluster.apis.values())


@script
async def a_client_that_never_waits_loops(cluster):
    """It asks again as soon as it has released the lock, beside a waiter on its own node and on another."""
    hosts = await start(cluster)
    for waiter in hosts[:2]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_lock, cluster, waiter)
            await trio.sleep(PROMPT_S)
            await cluster.release(hosts[0])
            assert not await cluster.acquire(hosts[0]), (
                "Q1: a client that does not wait overtakes one that does"
            )
        await cluster.release(waiter)
        await trio.sleep(PROMPT_S)
        await cluster.must_acquire(hosts[0])


@script
async def lock_is_released(cluster):
    hosts = await start(cluster)
    for holder, waiter in ((0, 1), (1, 1), (1, 2)):
        await hand_over(cluster, hosts[holder], hosts[waiter], PROMPT_S)


@script
async def waiters_give_up_and_die(cluster):
    """One reaches its deadline, one is cancelled, and one loses its node."""
    holder, waiter, other = await start(cluster)
    assert not await wait_for_lock(cluster, other, 0.3)
    await hand_over(cluster, holder, waiter, PROMPT_S)
    with trio.move_on_after(0.3):
        await wait_for_lock(cluster, other)
    await hand_over(cluster, waiter, holder, PLACE_KEPT_S + PROMPT_S)
    with trio.move_on_after(0.3):
        await wait_for_lock(cluster, other)
    await other.kill()
    await hand_over(cluster, holder, waiter, ANNOUNCEMENT_LIFE_S + PROMPT_S)


@script
async def holder_dies(cluster):
    _, waiter, _ = await start(cluster)
    with trio.move_on_after(WAIT_S + PROMPT_S) as patience:
        await wait_for_lock(cluster, waiter)
    assert not patience.cancelled_caught, "Q2: the lease has ended, but the waiter sleeps"


@caught_by(waiters_arrive_in_turn, "Q1")
def ignores_other_nodes(patch):
    """A node orders only its own waiters."""
    patch.setattr(LockQueues, "_time_until_first_s", lambda *_: 0)


@caught_by(waiters_arrive_in_turn, "Q1")
def lets_new_requests_try(patch):
    """A client that has just released the lock competes with the waiters."""
    patch.setattr(LockQueues, "is_first", lambda *_: True)


@caught_by(lock_is_released, "Q2")
def wakes_no_waiter(patch):
    """Waiters only poll."""
    patch.setattr(LockQueues, "review", noop)


@caught_by(waiters_give_up_and_die, "Q2")
def keeps_places(patch):
    """The place of a client that has not asked again is kept for long."""
    patch.setattr("peernode.features.locks.queue.PLACE_KEPT_S", 60)


@caught_by(holder_dies, "Q2")
def waits_for_a_release(patch):
    """The end of a lease wakes no waiter."""
    patch.setattr(waiting.QueuedRequest, "_time_until_free_s", lambda *_: inf)


@caught_by(a_client_that_never_waits_loops, "Q1")
def only_waiters_take_turns(patch):
    """A request without a wait ignores the queue."""
    patch.setattr(LockQueues, "has_waiters", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("scenario", scripts_of(MUTANTS), ids=lambda scenario: scenario.__name__)
def test_script(scenario):
    """Each script keeps the invariants."""
    scenario()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()


@pytest.mark.seeds(30, sample=2)
def test_leases_never_overlap_while_waiters_crash(seed):
    """Clients die while they wait or hold the lock, and one node at a time is killed or cut off."""
    random, turns = Random(seed), Counter()

    async def client(cluster, hosts):
        while True:
            host = random.choice([host for host in hosts if host.is_up and host.is_ready])
            with trio.move_on_after(random.uniform(0.01, 3)):
                if await wait_for_lock(cluster, host, random.choice((0, 0.2, inf)), ttl_s=1.0):
                    turns[host] += 1
                    fence = cluster.fence()
                    await trio.sleep(random.uniform(0, 0.2))
                    await cluster.try_release(host, fence)
                else:
                    await trio.sleep(0.05)  # a refusal may take no virtual time

    @script
    async def scenario(cluster):
        hosts, network = await start(cluster), cluster.simulation.network
        await cluster.release(hosts[0])
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(client, cluster, hosts)
            for _ in range(4):
                await trio.sleep(random.uniform(1, 3))
                victim, *others = random.sample(hosts, 3)
                for other in others[: random.randrange(3)]:
                    network.cut(victim.ip, other.ip)
                if random.random() < 0.5:
                    await victim.kill()
                await trio.sleep(random.uniform(0.5, 3))
                network.heal()
                if not victim.is_up:
                    await victim.start()
            nursery.cancel_scope.cancel()

    scenario()
    assert turns.total() > 8


def test_a_waiter_outlives_a_daemon_that_dies_just_after_its_arrival():
    """The first request is refused at once. Otherwise its end would look like a machine without a daemon."""
    attempts = lock_timing.LockWait(None, inf, outlives_daemon=True)
    assert attempts.params(10)["wait_ms"] == 1000 * lock_timing.FIRST_WAIT_S
    attempts.pause_s(PeernodeError("", code="conflict", retryable=True, details={"ticket": 1}))
    assert attempts.params(10) == {"wait_ms": 2500, "ticket": 1}
    assert attempts.pause_s(NoDaemon("", retryable=True)) > 0
