"""Setups in which no command is missing raise no alarm, on the member or for its leaves."""

import json
from pathlib import Path

import pytest

from peernode.bridge_reports import REPORTS_KEYSPACE

from ...waiting import wait_until
from ..harness.leaves import values_of
from .fleets import Fleet, fleet

__all__ = ["fleet"]


def site_problems(fleet: Fleet) -> list[str]:
    """Return the problems of the only leaf, once it is current and has sent its summary."""

    def reported() -> list[dict]:
        leaves = json.loads(fleet.command("hub", "leaf", "list", "--json").stdout)
        return [leaf for leaf in leaves if leaf["current"] and leaf["version"]]

    return wait_until(reported)[0]["site_problems"]


@pytest.mark.long(except_for=["files"])
@pytest.mark.parametrize("kind", ["files", "sql keep"])
def test_a_second_copy_on_a_member_may_end(fleet: Fleet, tmp_path: Path, kind: str) -> None:
    """A receive-only copy that was made by hand is not missed while a more general command still receives."""
    fleet.leaf("shop", "write till/a", **{"till/a": "manual" if kind == "files" else "lww"})
    (tmp_path / "all").mkdir()
    general = ("-k", "till/a") if kind == "files" else ("-k", "till/*", "--receive-only")
    fleet.start("hub", *kind.split(), tmp_path / "all", *general)
    copy = fleet.start("hub", *kind.split(), tmp_path / "look", "-k", "till/a", "--receive-only")
    expected = fleet.hub.directory / "own-bridges"
    fleet.wait_for(
        lambda: expected.exists() and [it[1] for _, it in json.loads(expected.read_text())] == [True] * 2
    )
    fleet.wait_for(lambda: str(tmp_path / "all") in str(values_of(fleet.hub, REPORTS_KEYSPACE)))
    copy.stop()
    with fleet.hub.connect() as owner:
        assert owner.call("bridge.dismiss", place=str(tmp_path / "look")) == {"dismissed": []}


@pytest.mark.long
def test_a_grant_for_a_topic_requires_no_responder(fleet: Fleet) -> None:
    """A leaf may only listen to the topic. A request names the leaves that have no responder."""
    fleet.leaf("shop")
    assert fleet.command("hub", "user", "grant", "shop", "read", "--topics", "news").returncode == 0
    with fleet.hub.connect() as owner:

        def has_grant_arrived() -> bool:
            results = owner.request_members("news", all=True)
            return {result.member: result.status for result in results}.get("shop") == "no_responder"

        wait_until(has_grant_arrived)
    assert site_problems(fleet) == []


@pytest.mark.long
def test_a_service_that_never_started_is_not_expected_of_leaves(fleet: Fleet) -> None:
    """A `files` service that was given a keyspace of ordinary keys by mistake does not make that a directory."""
    fleet.leaf("shop", "read prices", prices="lww")
    bridge = {"kind": "files", "place": "/srv/prices", "keyspace": "prices", "role": "sends"}
    with fleet.hub.connect() as service:
        service.call("bridge.state", bridge=bridge, exit="the keyspace has the wrong policy", is_service=True)
    assert site_problems(fleet) == []
