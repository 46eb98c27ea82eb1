"""The commands that a cluster client sends to every master, when it does not know them all."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from peernode.frontends.redis.resp.encoder import OK, array, bulk, number

from ....waiting import wait_until
from ...harness.daemons import daemons_in
from ..resp import RespClient, split_array
from .members import Member, await_masters, create, restart, scan_all, start_with_ports

NAMES = [b"key:%d" % it for it in range(300)]
ENCODED = sorted(map(bulk, NAMES))
LIBRARIES = ("counter", "scanner", "subscriber", "flusher", "siblings", "ioredis", "complete")

NO_ROW_IDS = """
from peernode.store.reads.table_reader import TableReader
TableReader.row_id = lambda *_: 0
"""
"""Every key counts as new, however soon it gets from the journal into the database."""
PATCHES = {"a": NO_ROW_IDS, "b": "", "c": NO_ROW_IDS}


class Returned(NamedTuple):
    """Three masters, of which the last has been restarted, and each library's older connections to the other two."""

    members: list[Member]
    connections: dict[str, list[RespClient]]
    nodes_meanwhile: bytes


def connect(member: Member, library: str) -> RespClient:
    client = RespClient(member.cluster_port)
    assert client("CLIENT", "SETINFO", "LIB-NAME", library) == OK
    return client


def fill(member: Member) -> None:
    with RespClient(member.port) as client:
        assert client("MSET", *(it for name in NAMES for it in (name, 1))) == OK


def total(clients: list[RespClient]) -> int:
    return sum(int(it("DBSIZE")[1:]) for it in clients)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Returned]:
    """The last two libraries read the slots before the member stops, and the others while it is down."""
    with daemons_in(tmp_path_factory.mktemp("stale")) as daemons, ExitStack() as stack:
        a, b, c = members = [start_with_ports(daemons, name, patch=patch) for name, patch in PATCHES.items()]
        create(daemons, "redis", replicas=2)
        await_masters(*members)
        connections = {it: [stack.enter_context(connect(at, it)) for at in (a, b)] for it in LIBRARIES}
        for library in LIBRARIES[-2:]:
            connections[library][0]("CLUSTER", "SLOTS")
        c.daemon.terminate()
        await_masters(a, b)
        for index, library in enumerate(LIBRARIES[:-2]):
            connections[library][index % 2]("CLUSTER", "SLOTS")
        with connect(a, "lettuce") as lettuce:
            nodes = lettuce("CLUSTER", "NODES")
        restart(daemons, c, patch=PATCHES["c"])
        await_masters(*members)
        yield Returned(members, connections, nodes)


@pytest.fixture
def returned(cluster: Returned) -> Returned:
    fill(cluster.members[0])
    return cluster


@pytest.mark.parametrize("library", ["counter", "ioredis"])
def test_each_key_is_covered_once(returned: Returned, library: str) -> None:
    """The masters that a client knows list and count each key once, before and after it learns of the last one."""
    clients = returned.connections[library]

    def check(clients: list[RespClient]) -> None:
        assert total(clients) == len(NAMES)
        assert sorted(key for it in clients for key in scan_all(it)) == ENCODED
        assert sorted(key for it in clients for key in split_array(it("KEYS", "*"))) == ENCODED

    check(clients)
    with connect(returned.members[2], library) as last:
        check([*clients, last])


def test_complete_map_needs_no_stand_in(returned: Returned) -> None:
    """A client that was idle during the restart still knows the member, so its keys are not counted twice."""
    count = total(returned.connections["complete"])
    with connect(returned.members[2], "complete") as last:
        assert count + total([last]) == len(NAMES)


def test_scan_keeps_its_shards(returned: Returned) -> None:
    """A scan stays complete if the client learns of the master meanwhile, and continues on other connections."""
    keys, cursors = set[bytes](), list[bytes]()
    for client in returned.connections["scanner"]:
        cursor, page = split_array(client("SCAN", 0, "COUNT", 1))
        keys.update(split_array(page))
        cursors.append(cursor.split()[1])
    with connect(returned.members[2], "scanner"):
        for member, cursor in zip(returned.members, cursors, strict=False):
            while cursor != b"0":
                with connect(member, "scanner") as client:
                    head, page = split_array(client("SCAN", cursor, "COUNT", 50))
                keys.update(split_array(page))
                cursor = head.split()[1]
    assert sorted(keys) == ENCODED


def test_subscribers_are_counted_once(returned: Returned) -> None:
    """PUBSUB NUMSUB includes the subscribers of a member that the client does not know."""
    clients = returned.connections["subscriber"]
    with RespClient(returned.members[2].cluster_port) as subscriber:
        subscriber("SUBSCRIBE", "c")
        expected = [array([bulk(b"c"), number(it)]) for it in (0, 1)]
        wait_until(
            lambda: sorted(it("PUBSUB", "NUMSUB", "c") for it in clients) == expected, what="the count"
        )


def test_flush_leaves_nothing(returned: Returned) -> None:
    """FLUSHALL on the known masters removes all keys, even if another process of the host knows the last one."""
    with connect(returned.members[2], "flusher") as sibling, RespClient(returned.members[0].port) as plain:
        sibling("CLUSTER", "SLOTS")
        assert [it("FLUSHALL") for it in returned.connections["flusher"]] == [OK, OK]
        assert plain("DBSIZE") == number(0)


def test_doubt_is_an_error(returned: Returned) -> None:
    """If only one of two processes has connected to the member, the older connections are told to read the slots."""
    with ExitStack() as stack:
        sibling = [stack.enter_context(connect(it, "siblings")) for it in returned.members]
        sibling[0]("CLUSTER", "SLOTS")
        assert total(sibling) == len(NAMES)
        older = returned.connections["siblings"]
        assert all(it("DBSIZE").startswith(b"-CLUSTERDOWN nothing was done: a master") for it in older)
        assert total([*older, stack.enter_context(connect(returned.members[2], "siblings"))]) == len(NAMES)


def test_stopped_member_stays_listed(returned: Returned) -> None:
    """CLUSTER NODES lists a stopped member as failed, so that Lettuce accepts a later MOVED to it."""
    address = b" 127.0.0.1:%d@" % returned.members[2].cluster_port
    lines = [it for it in returned.nodes_meanwhile.splitlines() if address in it]
    assert [it.split(maxsplit=2)[2] for it in lines] == [b"master,fail - 0 0 0 disconnected"]


def test_cursors_of_new_keys_fit_javascript(returned: Returned) -> None:
    """No cursor reaches 2**53, even if its key has no row yet."""
    with RespClient(returned.members[1].port) as plain:
        assert scan_all(plain, 10) == ENCODED
