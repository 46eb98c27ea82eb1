"""The public interface is compatible with every release since 1.0, and each kind of breaking change is detected."""

from pathlib import Path
from typing import Any

import pytest

from . import NEWEST, VERSION_1_0
from .compatibility import breaking_changes
from .differences import LOSSES
from .record import SECTIONS
from .snapshots import SNAPSHOTS


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "part", [pytest.param(it, marks=pytest.mark.slow) if it == "answers" else it for it in SECTIONS]
)
def test_released_interface_has_no_breaking_changes(part: str, tmp_path: Path) -> None:
    """The interface of each release from 1.0 on exists. List intended changes in differences.py, with a reason."""
    today = SECTIONS[part](tmp_path)
    lost = [
        f"{loss} (since {commit})"
        for commit, snapshot in SNAPSHOTS.items()
        for loss in breaking_changes(snapshot.get(part, {}), today, part)
        if loss not in LOSSES
    ]
    assert not lost, "\n" + "\n".join(lost)


WITHOUT_RECORDED_RESULT = {
    "completion": "prints a shell script",
    "demo": "prints a narrative",
    "files keep": "prints only messages",
    "keyspace vouch": "succeeds only in a data directory that was moved",
    "keyspace.vouch": "succeeds only in a data directory that was moved",
    "lock": "prints the output of its command",
    "register": "prints only messages",
    "reply": "prints only messages",
    "sql keep": "prints only messages",
    "sql sync": "prints only messages",
    "bridge.lost": "returns an empty map",
    "cluster.leave": "returns an empty map",
}


def test_every_command_and_method_has_a_recorded_result() -> None:
    """A release that adds a command or a socket method cannot be recorded without its JSON fields."""
    snapshot = SNAPSHOTS[NEWEST]
    methods = {name for name in snapshot["methods of the socket"] if ": each of " not in name}
    recorded = {*snapshot["answers"]["commands"], *snapshot["answers"]["socket"]}
    assert WITHOUT_RECORDED_RESULT.keys() == {*snapshot["commands"], *methods} - recorded


SET, GET, PUT = (
    "commands > set",
    "import peernode > TrioClient > members > get",
    "methods of the socket > kv.put",
)
GET_RESPONSE = "answers > commands > get"


@pytest.mark.parametrize(
    ("place", "was", "now", "loss"),
    [
        (SET, "--ttl=value", "--age=value", "--ttl is gone"),
        (SET, "--if-absent=flag", "--if-absent=value", "--if-absent was flag if not told, is value"),
        (SET, "disk|memory", "disk", "--durability was disk|memory if not told, is disk"),
        (SET, "key, value", "key, value, reason", "reason has to be given now"),
        (GET, "key", "name", "key is gone"),
        (GET, "(key, *, keyspace", "(keyspace, key, *, keyspace", "key is no longer parameter 1"),
        (GET, "level=None", "level='local'", "level was None if not told, is 'local'"),
        (GET, "await (", "(", "max_lag=None), is (key, *, keyspace=None"),
        (PUT, "value, keyspace='default'", "value, ttl_ms=None, keyspace='default'", "keyspace is no longer"),
        (f"{GET_RESPONSE} > version", "string", "number", "was string, is number"),
        (f"{GET_RESPONSE} > version", "string", "null|string", "was string, is null|string"),
        ("errors > conflict > exit", "6", "1", "was 6, is 1"),
    ],
)
def test_incompatible_change_is_detected(place: str, was: str, now: str, loss: str) -> None:
    """The guard detects a changed option, choice, parameter name, position, default, type or exit code."""
    offered = str(part_at(place))
    assert was in offered
    assert loss in next(breaking_changes(offered, offered.replace(was, now, 1)))


@pytest.mark.parametrize(
    "place", [SET, f"{GET_RESPONSE} > version", "import peernode > NotFound", "errors > conflict"]
)
def test_removal_is_detected(place: str) -> None:
    """The guard detects a removed command, response field, public name or error code."""
    above, _, name = place.rpartition(" > ")
    whole = part_at(above)
    assert list(breaking_changes(whole, {it: whole[it] for it in whole if it != name}, above)) == [
        f"{place}: it is gone"
    ]


def test_removed_base_class_is_detected() -> None:
    """The guard detects a removed base class, since `except PeernodeError` must catch the same errors."""
    was = part_at("import peernode > NotFound > bases")
    assert list(breaking_changes(was, ["Exception", "BaseException"])) == [": PeernodeError is gone"]


def test_additions_are_compatible() -> None:
    """A new optional last parameter, choice or field, or a narrower result type, is not a breaking change."""
    was = {"f": "(key, *, level=a|b)", "type": "null|string"}
    assert (
        list(
            breaking_changes(was, {"f": "(key, more=1, *, level=a|b|c, new=1)", "type": "string", "g": "()"})
        )
        == []
    )


def part_at(place: str) -> Any:
    section = SNAPSHOTS[VERSION_1_0]
    for name in place.split(" > "):
        section = section[name]
    return section
