"""Nodes before version 0.3 in a cluster that has users."""

from __future__ import annotations

import pytest

from ..e2e.access.users import PATIENT, add_user, settled_login_outcome
from ..e2e.harness.daemons import Daemons
from ..waiting import wait_until
from . import SCHEMA_3, SCHEMA_5
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("commit", [SCHEMA_3, SCHEMA_5])
def test_released_member_relays_users(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory, commit: str
) -> None:
    """It confirms a removal, and passes all rows on to a node that never meets their author."""
    author = daemons("author").start("--require-user")
    with author.connect() as node:
        kept, removed = add_user(node, "kept"), add_user(node, "removed")
        with released(released_code(commit, tmp_path_factory)):
            old = daemons("old").start("--seed", author.address)
        wait_until(lambda: "old lacks --require-user" in str(node.call("node.health")["reasons"]))
        node.call("user.remove", name="removed", **PATIENT)
    author.kill()

    late = daemons("late").start("--seed", old.address)
    assert settled_login_outcome(late, kept) == "kept"
    assert settled_login_outcome(late, removed) == "not_allowed"
