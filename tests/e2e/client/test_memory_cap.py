"""Tests a daemon with a limited address space, including the cheaper workloads of tests/soak/memory_cap.py."""

import re
from pathlib import Path

import pytest

from ...soak.memory_cap import run
from ..harness.daemons import Daemons
from ..harness.patched_daemon import ONE_GIB, patched

pytestmark = pytest.mark.fresh_interpreter


@pytest.mark.long
@pytest.mark.parametrize(
    "load", ["event_replies", "unfinished_requests", "idle_http_connections", "http_watches"]
)
def test_many_clients_cannot_use_up_the_memory(daemons: Daemons, load: str) -> None:
    """Under each workload, a daemon limited to 1 GiB survives, serves other clients, and is not suspected."""
    run(daemons, load)


def test_threads_do_not_reserve_a_limited_address_space(daemons: Daemons) -> None:
    """Under an address space limit, the store's threads have no large, inaccessible heaps of their own."""
    node = daemons("a").start(prefix=patched(ONE_GIB))
    with node.connect() as client:
        client.put("key", b"value")
    mappings = Path(f"/proc/{node.pid}/maps").read_text()
    reserved = [int(end, 16) - int(start, 16) for start, end in re.findall(r"(\w+)-(\w+) ---p", mappings)]
    assert max(reserved, default=0) < 32 << 20
