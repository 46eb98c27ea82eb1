"""A grant that a refusal suggests gives no control over what belongs to other users, or says that it does."""

import pytest

from peernode.api.access.needs import grant_command, suggested_grant
from peernode.protocol.access.rights import Level, Permission, Scope


@pytest.mark.parametrize(
    ("keyspace", "key", "options"),
    [
        ("default", b"services/web/7f3a", "--prefix services/web/"),
        ("default", b"services/7f3a", "--prefix services/PREFIX"),
        ("default", b"sites/shop/7f3a", "--prefix sites/shop/"),
        ("default", b"sites/shopping/7f3a", "--prefix sites/"),
        ("locks", b"sql/orders", "--locks sql/orders"),
        ("default", b"", "--keyspace default  # this lets the user take over every service"),
        ("images", b"", "--keyspace images"),
    ],
)
def test_a_shared_prefix_is_not_suggested(keyspace, key, options):
    """The suggestion goes on to the name of the service, of the database or of the user."""
    need = Permission(Level.WRITE, Scope.KEYS, keyspace, key)
    assert grant_command(suggested_grant(need, "shop"), "shop").endswith(f" {options}")
