"""Release 0.4 as the member that a leaf dials, and on a leaf's data directory."""

from __future__ import annotations

import pytest

from ..e2e.harness.daemons import Daemons
from ..e2e.harness.leaves import add_leaf, await_uplink, invite_leaf, start_leaf, uplink_events
from ..e2e.harness.ordering import await_in_sync
from ..waiting import wait_until
from . import SCHEMA_7
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_release_neither_serves_a_leaf_nor_starts_as_one(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The leaf says why it is not served, and its directory stays usable."""
    code = released_code(SCHEMA_7, tmp_path_factory)
    with released(code):
        old = daemons("old").start()
    leaf = start_leaf(daemons("shop"), "--ticket", invite_leaf(old, "shop"))
    wait_until(lambda: "a version before 0.5" in "".join(uplink_events(leaf)))
    leaf.terminate()
    with released(code):
        leaf.launch()
    assert leaf.wait() == 1
    start_leaf(leaf)
    wait_until(lambda: "a version before 0.5" in "".join(uplink_events(leaf)))


@pytest.mark.long
def test_release_stores_a_revocation_that_keeps_leaves(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """It confirms the ban, and serves the kept leaf after its upgrade."""
    hub, lost = daemons.start(("hub", "lost"))
    with released(released_code(SCHEMA_7, tmp_path_factory)):
        old = daemons("old").start("--seed", hub.address)
    leaf = add_leaf(daemons, lost, "shop", "read default")
    await_in_sync(hub)
    for daemon in (leaf, lost):
        daemon.kill()
    with hub.connect() as owner:
        assert owner.call("cluster.revoke", name="lost", wait_ms=20_000)["kept"] == ["shop"]
    assert old.state_of("lost") == "left"
    old.terminate()
    old.start()
    await_in_sync(old)
    hub.kill()
    await_uplink(start_leaf(leaf, "--seed", old.address))
