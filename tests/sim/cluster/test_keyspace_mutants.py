"""Mutants that the scenarios of scenarios/keyspaces.py must catch, each with the matching check."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from peernode.protocol.kv.keyspace_admin import KeyspaceAdmin
from peernode.protocol.queries import NodeQueries
from peernode.protocol.recovery.first_sync import FirstSync

from .mutation import Patch, assert_scenario_catches
from .scenarios import keyspaces as keyspace_scenarios
from .scenarios.membership import Scenario


def unknown_keyspace_is_assumed_ordinary(patch: pytest.MonkeyPatch) -> None:
    """Mutant: a node treats an unknown keyspace name as an ordinary keyspace, even after losing its store."""
    patch.setattr(FirstSync, "_update_errors", lambda self: None)


def the_others_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    """Mutant: peers are not saved outside the store, so a cluster's creator that loses it believes it is alone."""
    patch.setattr(NodeQueries, "known_peers", None)


def duplicate_definitions_are_kept(patch: pytest.MonkeyPatch) -> None:
    """Mutant: conflicting keyspace definitions from two sides of a partition stay until an operator intervenes."""
    patch.setattr(KeyspaceAdmin, "tick", lambda self, turn: None)


MUTANTS: list[tuple[Callable[[pytest.MonkeyPatch], None], Scenario, int, str]] = [
    (unknown_keyspace_is_assumed_ordinary, keyspace_scenarios.store_lost, 3, "K1"),
    (the_others_are_forgotten, keyspace_scenarios.store_lost, 3, "K1"),
    (duplicate_definitions_are_kept, keyspace_scenarios.created_during_partition, 4, "K2"),
]


@pytest.mark.parametrize(
    ("mutant", "drill", "nodes", "check"), MUTANTS, ids=[mutant.__name__ for mutant, *_ in MUTANTS]
)
def test_mutant_is_caught(
    mutant: Patch,
    drill: Scenario,
    nodes: int,
    check: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each keyspace mutant violates its expected invariant for at least one seed."""
    assert_scenario_catches(mutant, drill, nodes, check, monkeypatch)
