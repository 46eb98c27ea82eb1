"""Runs the history checker in collection_history.py, and tests the checker itself."""

from itertools import islice

import pytest

from ...release import SCHEMA_5
from ...release.released import released, released_code
from .collection_history import ALL_ABSENT, FAULTS, KEYS, Step, rounds, unexplained


@pytest.mark.long
def test_every_member_is_explained(daemons):
    """After 300 random commands under each kind of fault, all collections are consistent with the history."""
    for fault, *outcome in islice(rounds(daemons, seed=1, steps_per_client=100), len(FAULTS)):
        assert list(unexplained(*outcome)) == [], fault


@pytest.mark.long
def test_the_checker_rejects_whole_collections_as_values(daemons, tmp_path_factory):
    """The checker fails release 0.2.0, which stores a collection as one value and loses or resurrects members."""
    with released(released_code(SCHEMA_5, tmp_path_factory)):
        played = islice(rounds(daemons, seed=1, prefix=()), len(FAULTS))
        assert any(list(unexplained(*outcome)) for _, *outcome in played)


def step(action, effect, at_s):
    """Return an acknowledged command that starts at `at_s` and takes one second."""
    return Step("H0", action, [], effect, [b":1\r\n"], at_s, at_s + 1)


def add(value, at_s):
    return step("add", {"m0": value}, at_s)


def delete(at_s):
    return step("delete", ALL_ABSENT, at_s)


HISTORIES = {
    "no command": ([], {"old"}),
    "an add": ([[add("a", 1)]], {"a"}),
    "a delete": ([[delete(1)]], {None}),
    "two adds of one client": ([[add("a", 1), add("b", 1)]], {"b"}),
    "overlapping adds": ([[add("a", 1)], [add("b", 1.5)]], {"a", "b"}),
    "a later delete elsewhere": ([[add("a", 1)], [delete(3)]], {None}),
    "a later add elsewhere": ([[add("a", 3)], [delete(1)]], {"a"}),
    "an unanswered add": ([[Step("H0", "add", [], {"m0": "a"})]], {"old", "a"}),
    "an expiry": ([[step("expire", ALL_ABSENT, 1)]], {None}),
    "a field expires": ([[add("a", 1), step("expire field", {"m0": None}, 3)]], {None}),
    "a field expires elsewhere": ([[add("a", 1)], [step("expire field", {"m0": None}, 3)]], {"a", None}),
    "an expiry and PERSIST": ([[step("expire", ALL_ABSENT, 1)], [step("persist", {}, 1)]], {"old", None}),
}


@pytest.mark.fast
@pytest.mark.parametrize(("histories", "expected"), HISTORIES.values(), ids=HISTORIES)
def test_the_checker_accepts_only_what_a_history_explains(histories, expected):
    """For each sample history, the checker accepts exactly the expected final values of a hash field."""

    def state(value):
        return {key: {"m0": value} if key == "H0" else {} for key in KEYS}

    values = ("old", "a", "b", None)
    assert {it for it in values if not list(unexplained(state("old"), histories, state(it)))} == expected
