"""Policies that came with a later version of the protocol, in a cluster with older members."""

from __future__ import annotations

import pytest

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.policies import POLICIES

from ..kv.definitions import B, C, create, new_definition, rig_with


@pytest.mark.parametrize("policy", [name for name, known in POLICIES.items() if known.since > 1])
def test_a_new_policy_waits_for_all_members(policy: str) -> None:
    """Creating a keyspace with a new policy fails, naming the outdated member, until that member is upgraded."""
    rig = rig_with(B, C)
    rig.receive(C, C.signed_record(1, protocol_max=POLICIES[policy].since - 1))

    refused = create(rig, "new", policy)

    text = f"c cannot use the policy {policy} (older peernode version)"
    assert refused == RequestError("unavailable", text, "upgrade all members first")
    rig.receive(C, C.signed_record(2, protocol_max=POLICIES[policy].since))
    assert new_definition(create(rig, "new", policy)).policy == policy
