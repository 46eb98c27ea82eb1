"""Tests of the dashboard's counts of the copies on leaves."""

from typing import Any

import pytest

from peernode.frontends.http.dashboard.site_copies import site_copies

from .site_rows import leaf_row, shop_bridges

COLLECTOR = ("keep", {"place": "/srv/tills", "keyspace": "till*", "collects": True})


@pytest.mark.parametrize(("till", "pattern"), [("till/{}", "till/*"), ("till-{}", "till-*")])
def test_the_keyspaces_of_single_shops_are_counted_together(till: str, pattern: str) -> None:
    """A keyspace that several shops use keeps its name."""
    leaves = [leaf_row(f"shop{it}", shop_bridges(f"shop{it}", till)) for it in range(1000)]
    counts = [
        (it["keyspace"], it["place"], it["current"], it["count"]) for it in site_copies(leaves, [COLLECTOR])
    ]
    assert counts == [("shared", None, 1000, 1000), (pattern, "/srv/tills", 1000, 1000)]


def test_a_till_without_a_sender_is_counted() -> None:
    """A shop that has never sent its till must not leave the count green."""
    _, tills = sorted(
        site_copies([leaf_row("bath", shop_bridges("bath"))], [COLLECTOR], ["till/bath", "till/york"]),
        key=lambda it: it["keyspace"],
    )
    assert (tills["current"], tills["count"], tills["others"][0]["user"]) == (1, 2, "till/york")


@pytest.mark.parametrize(
    ("leaf", "sender", "reports", "state"),
    [
        ({"connected": False}, {"equal": True}, [COLLECTOR], "away"),
        ({}, {"state": "stopped"}, [COLLECTOR], "stopped"),
        ({}, {"state": "busy"}, [COLLECTOR], "busy"),
        ({}, {"equal": False}, [COLLECTOR], "differs"),
        ({}, {"command": "files"}, [("files", {"place": "/srv", "keyspace": "till/bath"})], "unconfirmed"),
        ({"current": False}, {}, [COLLECTOR], "unconfirmed"),
        ({"site_problems": ["its copy is damaged"]}, {}, [COLLECTOR], "unconfirmed"),
        ({}, {}, [], "unconfirmed"),
    ],
)
def test_a_copy_is_up_to_date_only_with_evidence(
    leaf: dict[str, Any], sender: dict[str, Any], reports: list[Any], state: str
) -> None:
    """A till without a checksum needs a running copy on a member, and a shop without problems."""
    _, till = site_copies([leaf_row("bath", shop_bridges("bath", **sender), **leaf)], reports)
    assert (till["current"], [(it["user"], it["state"]) for it in till["others"]]) == (0, [("bath", state)])
