"""A member of version 0.3 and a current one serve Redis Cluster clients together."""

from contextlib import ExitStack

import pytest

from peernode.frontends.redis.resp.encoder import OK, bulk, number

from ..e2e.redis.cluster.members import Member, await_masters, create, scan_all, start_with_ports
from ..e2e.redis.resp import RespClient
from ..e2e.redis.servers import free_port
from . import SCHEMA_6
from .released import released, released_code

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_keys_are_scanned_counted_and_flushed(daemons, tmp_path_factory):
    """The old master reports nothing about its clients and has wide cursors, and each key is still covered once."""
    new = start_with_ports(daemons, "new")
    old = Member(daemons("old"), 0, free_port())
    with released(released_code(SCHEMA_6, tmp_path_factory)):
        options = ("--redis-cluster", f"127.0.0.1:{old.cluster_port}", "--tag", "ports=yes")
        old.daemon.start(*options, "--seed", new.daemon.address)
    create(daemons, "redis")
    await_masters(new, old)
    names = [b"key:%d" % it for it in range(200)]
    with ExitStack() as stack:
        ports = (new.port, new.cluster_port, old.cluster_port)
        plain, *masters = (stack.enter_context(RespClient(it)) for it in ports)
        masters[0]("CLUSTER", "SLOTS")
        assert plain("MSET", *(it for name in names for it in (name, 1))) == OK
        assert scan_all(plain, 10) == sorted(map(bulk, names))
        assert sum(int(it("DBSIZE")[1:]) for it in masters) == len(names)
        assert [it("FLUSHALL") for it in masters] == [OK, OK]
        assert plain("DBSIZE") == number(0)
