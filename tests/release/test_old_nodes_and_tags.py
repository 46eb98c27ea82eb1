"""Requests by tag work between 0.5 and today's code, and say when a site could not confirm its tags."""

import json

import pytest

from ..e2e.harness.responders import replying, request
from ..e2e.leaves.test_request_selection import PATIENT, add_leaf, await_row
from . import PROTOCOL_8
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.rotating
def test_a_leaf_of_an_old_member_is_reported_as_unchecked(daemons, tmp_path_factory):
    """The member drops the new fields in both directions. The request still runs, and a failure still arrives."""
    with released(released_code(PROTOCOL_8, tmp_path_factory)):
        hub = daemons("hub").start()
    leaf = add_leaf(daemons, hub, "north", "--tag=role=shop")
    await_row(hub, tags={"role": "shop"})
    new = daemons("new").start("--seed", hub.address)
    await_row(new, tags={"role": "shop"})
    with replying(leaf, "shop", "echo half; exit 3"):
        from_old, from_new = (request(it, "shop", "--tag=role=shop", PATIENT) for it in (hub, new))
        as_json = request(new, "shop", "--tag=role=shop", "--json", PATIENT)
    assert from_old.stdout == from_new.stdout == "north  failed: exit 3\n"
    assert "which 0.5 cannot confirm: north\n" in from_new.stderr
    assert (json.loads(as_json.stdout)[0]["unchecked"], as_json.stderr) == (True, "")
