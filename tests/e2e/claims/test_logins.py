"""A restarted member invites no clients while it would refuse their logins."""

import pytest

from ...waiting import wait_until
from .rows import form_with_tls_and_users

CLAIMS = {
    "healthy": lambda bed: bed.call("c", "node.health")["healthy"],
    "ready": lambda bed: bed.nodes["c"].is_ready(),
}


@pytest.mark.rotating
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
