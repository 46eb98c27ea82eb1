"""Requests by tag work between 0.5 and today's code, and say when a site could not confirm its tags."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from ..e2e.harness.leaves import start_leaf
from ..e2e.harness.responders import replying, request
from ..e2e.leaves.selected_leaves import PATIENT, add_leaf, await_row
from ..waiting import wait_until
from . import PROTOCOL_8
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.long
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


@pytest.mark.long(except_for=["1-True"])
@pytest.mark.parametrize("is_leaf", [True, False])
@pytest.mark.parametrize("ring", ["1", "2"])
def test_an_old_site_that_returns_is_judged_by_its_new_tags(
    daemons, tmp_path_factory, tmp_path, is_leaf, ring
):
    """The request waits for the site, whose responder is ready before a leaf sends its first summary."""
    code, hub = released_code(PROTOCOL_8, tmp_path_factory), daemons("hub").start()
    with released(code):
        if is_leaf:
            site = add_leaf(daemons, hub, "north", "--tag=ring=1")
            await_row(hub, tags={"ring": "1"}, site_problems=[])
        else:
            site = daemons("north").start("--seed", hub.address, "--tag=ring=1")
    with replying(site, "shop", f"touch {tmp_path}/ran"), ThreadPoolExecutor() as pool:
        site.terminate()
        waiting = pool.submit(request, hub, "shop", "--tag=ring=1", "--json", PATIENT)
        wait_until(lambda: "audit.request" in hub.log.read_text())
        with released(code):
            start_leaf(site, f"--tag=ring={ring}") if is_leaf else site.start(f"--tag=ring={ring}")
        done = waiting.result()
    (result,) = json.loads(done.stdout)
    outcome = done.returncode, result["status"], result.get("unchecked"), (tmp_path / "ran").exists()
    assert outcome == ((0, "ok", True, True) if ring == "1" else (8, "not_selected", None, False))
