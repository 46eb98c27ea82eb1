"""A collector continues the copies and histories that one `sql keep --receive-only` of version 0.5 has kept."""

import json
import subprocess
import sys

import pytest

from ..e2e.bridges.keep import dump, write
from ..e2e.harness.daemons import environment
from . import PROTOCOL_8
from .bridged_machines import await_contents, released_machines, upgrade
from .released import released_code

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture
def machines(daemons, tmp_path_factory):
    yield from released_machines(daemons, released_code(PROTOCOL_8, tmp_path_factory))


def test_a_collector_adopts_a_copy_and_its_history(machines):
    """The file is updated in place, nothing is saved beside it, and a state from before the upgrade is recovered."""
    shop, server = machines
    till, copy, earlier = (
        shop.directory / "till.db",
        server.directory / "shop17.db",
        shop.directory / "old.db",
    )

    def sql(*words):
        command = [
            sys.executable,
            "-P",
            "-m",
            "peernode",
            "--node",
            server.daemon.name,
            "sql",
            *map(str, words),
        ]
        return json.loads(subprocess.check_output([*command, "--json"], env=environment(server.daemon.home)))

    def commit(script):
        write(till, script)
        await_contents(dump, [copy], dump(till))

    write(till, "CREATE TABLE sale (receipt); INSERT INTO sale VALUES (randomblob(100000))")
    shop.start_bridge("sql", "keep", till, "-k", "till/shop17", "--send-only")
    server.start_bridge("sql", "keep", copy, "-k", "till/shop17", "--receive-only")
    await_contents(dump, [copy], first := dump(till))
    commit("UPDATE sale SET receipt = 'a mistake'")
    server.stop_bridge()
    inode, (period,) = copy.stat().st_ino, sql("history", copy)

    shop.stop_bridge()
    upgrade(shop, server)
    shop.start_bridge()
    server.start_bridge("sql", "keep", server.directory, "-k", "till/*", "--receive-only")
    commit("INSERT INTO sale VALUES ('tea')")
    server.stop_bridge()
    assert copy.stat().st_ino == inode and not [*server.directory.glob("*.lost-*")]
    sql("recover", copy, "--before", period["from_ms"] + 1, "--to", earlier)
    assert dump(earlier) == first
