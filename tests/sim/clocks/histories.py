"""Plays all histories of a `World` up to a length, or long random ones."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import combinations, combinations_with_replacement
from random import Random

from .world import NAMES, RIGHT, STALE, World

Event = Callable[[World], Iterator[str]]
ALL_CLOCKS = tuple(NAMES)


def events_of(world: World, clocks: Sequence[int]) -> Iterator[Event]:
    """Yield what can happen next: any stop, start, restart with another clock, correction, pause or partition."""
    numbers = range(len(world.machines))
    running = [number for number in numbers if world.machines[number].time]
    stopped = [number for number in numbers if number not in running]
    for count in range(1, len(numbers) + 1):
        yield from (partial(with_numbers, World.stop, some) for some in combinations(running, count))
        yield from (partial(with_numbers, World.start, some) for some in combinations(stopped, count))
        yield from (
            partial(with_numbers, World.partition, some) for some in combinations(numbers[1:], count - 1)
        )
    for number, machine in enumerate(world.machines):
        if machine.time and machine.error_ms == RIGHT and STALE in clocks:
            yield partial(World.pause, number=number)
        for error_ms in clocks:
            yield partial(World.restart, number=number, error_ms=error_ms)
            if error_ms == STALE:
                yield partial(World.restart, number=number, error_ms=error_ms, is_unnoticed=True)
            if machine.time and error_ms != machine.error_ms:
                yield partial(World.set_clock, number=number, error_ms=error_ms)


def with_numbers(
    event: Callable[..., Iterator[str]], numbers: tuple[int, ...], world: World
) -> Iterator[str]:
    return event(world, *numbers)


def enumerate_histories(members: int, length: int, clocks: Sequence[int] = ALL_CLOCKS) -> Iterator[str]:
    """Yield the violations in all histories in which some members start, and `length` more events follow."""
    worlds = [World(errors_ms) for errors_ms in combinations_with_replacement(clocks, members)]
    seen, played = set(), 0
    for step in range(length + 1):
        earlier, worlds = worlds, []
        for before in earlier:
            for event in events_of(before, clocks):
                if step == 0 and event.args[:1] != (World.start,):
                    continue
                world, played = before.clone(), played + 1
                yield from event(world)
                if step < length and (state := world.state()) not in seen:
                    seen.add(state)
                    worlds.append(world)
    print(f"{members} members: {played} events from {len(seen)} states")


def random_histories(seed: int, count: int, length: int) -> Iterator[str]:
    """Yield the violations in random histories of two to five members, most of whose clocks are right."""
    rng = Random(seed)
    for _ in range(count):
        world = World(tuple(rng.choice((0, rng.choice(ALL_CLOCKS))) for _ in range(rng.randint(2, 5))))
        for _ in range(length):
            yield from rng.choice(list(events_of(world, (0, rng.choice(ALL_CLOCKS)))))(world)
