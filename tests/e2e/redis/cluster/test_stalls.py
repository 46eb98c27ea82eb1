"""Redis commands on a shard whose primary stalls."""

import os
import signal

from peernode.frontends.redis.resp.encoder import OK, bulk, number

from ....waiting import wait_until
from ...harness.daemons import Daemons
from ..resp import RespClient, encode
from .members import KEYS, create, start_with_ports

NOTICES_SILENCE = (
    "serve.Config = partial(serve.Config, silence_s=1.5, shard_takeover_s=1.0, first_sync_s=1.0)"
)
NOTICES_OWN_STALL = (
    "from peernode.protocol.features.sharding.forwarding import stalls\nstalls.PRIMARY_STALL_S = 0.9"
)


def test_resumed_primary_has_its_substitutes_writes(daemons: Daemons) -> None:
    """A key that was created while its primary was paused is not missing when that member resumes."""
    b = start_with_ports(daemons, "b", patch=NOTICES_OWN_STALL)  # the first member plans the placement
    a = start_with_ports(daemons, "a", patch=NOTICES_SILENCE)
    create(daemons, "redis", replicas=2)
    with RespClient(a.cluster_port) as substitute, RespClient(b.cluster_port) as resumed:

        def served_keys() -> list[str]:
            return [key for key in KEYS if resumed("SET", key, "") == OK]

        key = wait_until(served_keys, what="a shard whose primary is b")[0]
        assert resumed("WAIT", 1, 0) == number(1)
        os.kill(b.daemon.pid, signal.SIGSTOP)
        backlog, write = ("SET", key, bytes(200_000)), ("SET", key + "new", 1)
        wait_until(lambda: substitute(*backlog) == OK and substitute(*write) == OK, what="the failover")
        resumed.sock.sendall(encode(("GET", key + "new")))
        os.kill(b.daemon.pid, signal.SIGCONT)
        assert resumed.answer() == bulk(b"1")
