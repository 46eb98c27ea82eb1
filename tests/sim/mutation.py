"""Declares mutants: deliberate bugs, each with the scenario and the invariant that must catch it.

    @caught_by(scenarios.lagging_successor, "handoff")
    def drops_after_one_confirmation(patch):
        "One confirmation is enough."
        patch.setattr(ShardSupervisor, "_may_drop", ...)

A mutant is applied before its scenario builds any node. A scenario reports a violation by failing an assertion. One
that goes on after a violation is a generator, and yields the messages. Prefer a script as the scenario, because
random runs suit only bugs that most seeds find.

Parametrize one test with `mutants_of(MODULE)`, and mark it `long`. Parametrize another with their `scripts_of`, to
run the same scenarios unpatched.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, NamedTuple

from pytest import MonkeyPatch

Patch = Callable[[MonkeyPatch], None]
Scenario = Callable[[], object]


class Mutant(NamedTuple):
    """A bug that `apply` patches into the product."""

    apply: Patch
    scenario: Scenario
    invariant: str
    """A regular expression for the first words of the violation. Other violations do not count."""

    def __str__(self) -> str:
        return self.apply.__name__

    def assert_caught(self) -> None:
        others = set()
        with planted(self.apply):
            for message in violations(self.scenario):
                if re.match(rf"(?:{self.invariant})\b", message):
                    print(f"{self} is caught: {_first_line(message)}")
                    return
                others.add(_first_line(message))
        raise AssertionError(f"{self} does not violate {self.invariant}, but: {sorted(others)[:5]}")


_declared: dict[str, list[Mutant]] = {}
_collected: set[str] = set()


def caught_by(scenario: Scenario, invariant: str) -> Callable[[Patch], Patch]:
    """Declare a mutant. Repeat the decorator if several scenarios must each catch the bug."""

    def register(apply: Patch) -> Patch:
        assert apply.__module__ not in _collected, f"{apply.__name__} follows the test that should run it"
        _declared.setdefault(apply.__module__, []).append(Mutant(apply, scenario, invariant))
        return apply

    return register


def mutants_of(*modules: str) -> list[Mutant]:
    """Return the mutants that the named modules have declared."""
    _collected.update(modules)
    return [mutant for module in modules for mutant in _declared[module]]


def bugs_of(*modules: str) -> dict[str, Patch]:
    """Return the patches of the named modules' mutants by name, for a `--mutant` option."""
    return {str(mutant): mutant.apply for mutant in mutants_of(*modules)}


# Scenarios


class Seeded(NamedTuple):
    """A scenario that plays one seed after another. Prefer a script: any change of timing changes these runs."""

    play: Callable[[int], object]
    seeds: range
    first: Sequence[int] = ()
    """The seeds to try first, which only saves time. `bin/test -rP` prints the seed that catches each mutant."""

    def __call__(self) -> Iterator[str]:
        for seed in dict.fromkeys((*self.first, *self.seeds)):
            yield from (f"{_first_line(it)} (seed {seed})" for it in violations(partial(self.play, seed)))


def scripts_of(mutants: Iterable[Mutant]) -> list[Scenario]:
    """Return the distinct scenarios of `mutants` that need no search for a seed."""
    return list(dict.fromkeys(it.scenario for it in mutants if not isinstance(it.scenario, Seeded)))


@cache
def despite(apply: Patch, scenario: Scenario) -> Scenario:
    """Return `scenario` with one of two redundant safeguards disabled, so that it tests the other one alone."""

    def run() -> None:
        with planted(apply):
            scenario()

    run.__name__ = f"{scenario.__name__}-{apply.__name__}"
    return run


def violations(scenario: Scenario) -> Iterator[str]:
    """Run a scenario, and yield the message of each violation. Errors other than assertions propagate."""
    try:
        if isinstance(messages := scenario(), Iterator):
            yield from messages
    except (AssertionError, ExceptionGroup) as error:
        yield from _failed_assertions(error)


def _first_line(message: str) -> str:
    return message.partition("\n")[0]


def _failed_assertions(error: Exception) -> list[str]:
    if isinstance(error, ExceptionGroup):
        return [message for it in error.exceptions for message in _failed_assertions(it)]
    if not isinstance(error, AssertionError):
        raise error
    return [str(error)]


# Patches


@contextmanager
def planted(apply: Patch | None) -> Iterator[None]:
    """Apply a patch, if there is one, for the duration of the block."""
    with MonkeyPatch.context() as patch:
        if apply is not None:
            apply(patch)
        yield


def noop(*_: object, **__: object) -> None:
    return None


def wrap(patch: MonkeyPatch, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function with `wrapper`, which receives the original as its first argument."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def after_init(patch: MonkeyPatch, kind: type, change: Callable[[Any], object]) -> None:
    """Call `change` with each new instance of `kind`."""

    def init(original: Callable[..., None], self: object, *args: object, **kwargs: object) -> None:
        original(self, *args, **kwargs)
        change(self)

    wrap(patch, kind, "__init__", init)


def during(patch: MonkeyPatch, owner: object, name: str, *replacement: Any) -> None:
    """Replace an attribute only while the function `name` of `owner` runs. `replacement` is as for `setattr`."""

    def call(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        with planted(lambda inner: inner.setattr(*replacement)):
            return original(*args, **kwargs)

    wrap(patch, owner, name, call)
