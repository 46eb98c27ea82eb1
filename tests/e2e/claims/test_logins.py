"""A restarted member invites no clients while it would refuse their logins."""

import pytest

from ...waiting import wait_until
from ..access.damaged_users import corrupt_removal
from ..access.users import PATIENT
from .rows import form_with_tls_and_users

CLAIMS = {
    "healthy": lambda bed: bed.call("c", "node.health")["healthy"],
    "ready": lambda bed: bed.nodes["c"].is_ready(),
}


@pytest.mark.long(except_for=["healthy"])
@pytest.mark.parametrize("claim", CLAIMS)
def test_users_can_log_in_once_the_claim_is_made(bed, claim):
    """The member has synced from a near peer before it has measured the clock of a distant one."""
    form_with_tls_and_users(bed)
    bed.delay("b", "c", 120)
    bed.stop("c")
    bed.start("c")
    wait_until(lambda: CLAIMS[claim](bed), what="the claim")
    with bed.connect_as_user("c") as client:
        assert {it.key.decode() for it in client.scan()} == bed.truth.keys("default")


def test_a_damaged_list_of_users_makes_a_node_unready_until_it_is_repaired(bed):
    """With `--require-user`, the node serves no client until a peer has replaced the damaged row."""
    form_with_tls_and_users(bed)
    bed.call("c", "user.add", name="former")
    bed.call("c", "user.remove", name="former", **PATIENT)
    bed.stop(bed.nodes)
    corrupt_removal(bed.nodes["c"].daemon)
    bed.start("c")
    assert "list of users is damaged" in str(bed.call("c", "node.health")["reasons"])
    assert not bed.nodes["c"].is_ready()
    bed.start("ab")
    bed.await_ready("c")
    with bed.connect_as_user("c") as client:
        assert {it.key.decode() for it in client.scan()} == bed.truth.keys("default")
