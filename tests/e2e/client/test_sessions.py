"""Tests of session consistency: a client that passes its last token sees no older state on any node."""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator
from itertools import islice
from random import Random
from typing import Any

import msgpack
import pytest

from peernode.client import Client, NotFound, PeernodeError
from peernode.client.session_token import CausalSession as ClientSession
from peernode.client.transaction import TransactionBuffer

from ..harness.daemons import Daemons, daemons_in

ROUNDS = 150
KEYS = [b"x", b"y", b"z"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """Three nodes, which vote on the keyspace `bank`."""
    with daemons_in(tmp_path_factory.mktemp("sessions")) as daemons:
        a, *_ = daemons.start("abc")
        with a.connect() as client:
            client.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
        yield daemons


@pytest.fixture
def nodes(cluster: Daemons) -> Iterator[list[Client]]:
    clients = [daemon.connect() for daemon in cluster.all]
    yield clients
    for client in clients:
        client.close()


class Session:
    """A session that sends each request to a random node, with the token of the previous response."""

    def __init__(self, nodes: list[Client], seed: int) -> None:
        self._nodes, self.random = nodes, Random(seed)
        self.token = ""

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Call a method and return the response or the error's fields. Retry while the node is catching up."""
        node = self.random.choice(self._nodes)
        after = "after_token" if method == "kv.scan" else "after"
        while True:
            try:
                answer: dict[str, Any] = node.call(method, **{**params, after: self.token})
            except PeernodeError as refused:
                if refused.code == "timeout":
                    continue
                answer = {"code": refused.code, **refused.details}
            self.token = answer["token"]
            return answer


def write_randomly(session: Session, keyspace: str, key: bytes, value: bytes | None) -> None:
    """Write `key` with a randomly chosen method. A value of None deletes it."""
    draft = TransactionBuffer(keyspace, 4)
    ways: list[tuple[str, dict[str, Any]]] = [("kv.delete", {"key": key})]
    if value is not None:
        put = {"key": key, "value": value}
        ways = [
            ("kv.put", put),
            ("kv.put", {**put, "durability": "memory"}),
            ("kv.mput", {"items": [put]}),
        ]
        draft.put(key, value)
    else:
        draft.delete(key)
    if keyspace == "bank" and session.random.random() < 0.3:
        assert "txid" in session.call("txn.commit", **draft.params())
        return
    method, params = session.random.choice(ways)
    assert "code" not in session.call(method, keyspace=keyspace, **params)


def read_randomly(session: Session, keyspace: str, key: bytes) -> bytes | None:
    """Read `key` with a randomly chosen method."""
    way = session.random.choice(
        ("get", "mget", "scan", "refused", *(["quorum"] if keyspace == "bank" else []))
    )
    if way in ("get", "quorum"):
        level = "quorum" if way == "quorum" else None
        return session.call("kv.get", keyspace=keyspace, key=key, level=level).get("value")
    if way == "refused":  # a conflict error also reveals the current state
        session.call(
            "kv.put",
            keyspace=keyspace,
            key=key,
            value=b"never",
            if_version="1-2-3-4" if keyspace == "default" else "1",
        )
        return read_randomly(session, keyspace, key)
    if way == "mget":
        (item,) = session.call("kv.mget", keyspace=keyspace, keys=[key])["items"]
        return item.get("value")
    items = session.call("kv.scan", keyspace=keyspace, prefix=key)["items"]
    return items[0]["value"] if items else None


@pytest.mark.long
@pytest.mark.parametrize(
    ("keyspace", "durability"), [("default", "memory"), ("default", None), ("bank", None)]
)
def test_a_write_is_seen_elsewhere_at_once(
    nodes: list[Client], keyspace: str, durability: str | None
) -> None:
    """With the token from a write or delete, another node always reflects it, whatever its durability."""
    a, b, _ = nodes
    missed = 0
    for number in range(ROUNDS):
        value = b"%d" % number
        put = a.call("kv.put", keyspace=keyspace, key="k", value=value, durability=durability)
        missed += b.call("kv.get", keyspace=keyspace, key="k", after=put["token"])["value"] != value
        if number % 5 == 0:
            gone = a.call("kv.delete", keyspace=keyspace, key="k")
            with pytest.raises(NotFound):
                b.call("kv.get", keyspace=keyspace, key="k", after=gone["token"])
    assert missed == 0


@pytest.mark.parametrize("keyspace", ["default", "bank"])
def test_session_reads_its_own_writes(nodes: list[Client], keyspace: str) -> None:
    """A session reads its own writes through any node, with any combination of write and read methods."""
    session = Session(nodes, seed=1)
    expected: dict[bytes, bytes | None] = dict.fromkeys(KEYS)
    for number in range(ROUNDS):
        key = session.random.choice(KEYS)
        if session.random.random() < 0.5:
            expected[key] = b"%d" % number if session.random.random() < 0.7 else None
            write_randomly(session, keyspace, key, expected[key])
        else:
            assert (number, read_randomly(session, keyspace, key)) == (number, expected[key])


@pytest.mark.parametrize("keyspace", ["default", "bank"])
def test_session_reads_are_monotonic(nodes: list[Client], keyspace: str) -> None:
    """A session's reads of another client's writes never go backwards, whichever nodes serve them."""
    writer, reader = Session(nodes, seed=2), Session(nodes, seed=3)
    last = 0
    for number in range(1, ROUNDS):
        write_randomly(writer, keyspace, b"counter", b"%d" % number)
        for _ in range(reader.random.choice((0, 1, 3))):
            found = int(read_randomly(reader, keyspace, b"counter") or 0)
            assert last <= found <= number
            last = found


def test_every_method_takes_a_token(nodes: list[Client]) -> None:
    """Reads and writes both accept a session token, including the token of a watched change."""
    a, b, _ = nodes
    with a.watch("seen/") as changes:
        for number in range(30):
            key = f"seen/{number}"
            a.put(key, "1")
            change = next(it for it in changes if it.key == key.encode())
            assert b.get(key, after=change.token).value == b"1"
            assert a.incr(key, after=b.token()) == 2
            assert b.touch(key, 60, after=a.token())
            assert a.delete(key, after=b.token())
            assert b.put(key, "3", if_absent=True, after=a.token())


def test_each_change_in_a_batch_has_a_covering_token(daemons: Daemons) -> None:
    """The token of a watched change covers that change, even if it is not the last in its message.

    A node that lacks the change times out on the token, and a watch resumed from the token redelivers the change.
    """
    a, b = daemons.start("ab")
    b.terminate()
    with a.connect() as node, node.watch("") as changes:
        node.put_many({"one": "1", "two": "2"})
        first = next(iter(changes))
        with node.watch("", resume=first.token) as again:
            assert [it.key for it in islice(again, 2)] == [b"one", b"two"]
    a.terminate()
    with b.start().connect(timeout_s=30) as node, pytest.raises(PeernodeError) as refused:
        node.get("one", after=first.token)
    assert refused.value.code == "timeout"


@pytest.mark.fast
def test_tokens_of_concurrent_calls_are_merged() -> None:
    """A session merges the tokens of concurrent responses.

    The response to a request that carried the merged token replaces that token.
    """
    session = ClientSession()
    one, other = ([(bytes([node]) * 32, 1, head)] for node, head in ((1, 5), (2, 7)))
    tokens = [urlsafe_b64encode(msgpack.packb(heads)).decode() for heads in (one, other)]
    for token in tokens:
        session.advance(token, "")
    assert sorted(msgpack.unpackb(urlsafe_b64decode(session.token))) == [[*it] for it in one + other]
    session.advance(tokens[0], session.token)
    assert session.token == tokens[0]


@pytest.mark.parametrize(
    "write", [{"keyspace": "bank"}, {"durability": "memory"}], ids=["voted", "in-memory"]
)
def test_scan_includes_the_latest_local_write(nodes: list[Client], write: dict[str, Any]) -> None:
    """A scan on the writing node needs no token, even if the write was acknowledged before it was durable."""
    for number in range(100):
        key = f"listed-{number}"
        nodes[0].put(key, "value", **write)
        assert [item.key for item in nodes[0].scan(key, keyspace=write.get("keyspace"))] == [key.encode()]


def test_a_keyspace_is_listed_from_its_first_key_on(nodes: list[Client]) -> None:
    """An implicitly created keyspace is listed immediately after its first write, even before that is durable."""
    for number in range(30):
        nodes[0].put("k", "v", keyspace=f"used-{number}", durability="memory")
        assert f"used-{number}" in [keyspace["name"] for keyspace in nodes[0].keyspaces()]
