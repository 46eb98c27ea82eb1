"""Mutants that the scenarios of scenarios/keyspaces.py must catch, each with the matching check."""

import pytest

from peernode.protocol.kv.keyspace_admin import KeyspaceAdmin
from peernode.protocol.queries import NodeQueries
from peernode.protocol.recovery.first_sync import FirstSync

from ..mutation import caught_by, mutants_of
from .mutation import drill
from .scenarios import keyspaces as keyspace_scenarios


@caught_by(drill(keyspace_scenarios.store_lost, 3), "K1")
def unknown_keyspace_is_assumed_ordinary(patch):
    """A node treats an unknown keyspace name as an ordinary keyspace, even after losing its store."""
    patch.setattr(FirstSync, "_update_completeness", lambda self: None)


@caught_by(drill(keyspace_scenarios.store_lost, 3), "K1")
def peers_are_lost_with_the_store(patch):
    """Peers are not saved outside the store, so a cluster's creator that loses it believes it is alone."""
    patch.setattr(NodeQueries, "known_peers", None)


@caught_by(drill(keyspace_scenarios.created_during_partition, 4), "K2")
def duplicate_definitions_are_kept(patch):
    """Conflicting keyspace definitions from two sides of a partition stay until an operator intervenes."""
    patch.setattr(KeyspaceAdmin, "tick", lambda self, turn: None)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each keyspace mutant violates its invariant."""
    mutant.assert_caught()
