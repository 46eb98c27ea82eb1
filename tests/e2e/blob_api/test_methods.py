"""Programs store and read blobs over the socket, and no write path accepts a reference to an absent blob."""

from collections.abc import Iterator
from functools import partial
from os import urandom
from unittest.mock import patch

import pytest

import peernode
from peernode.client import Client, NotAllowed, PeernodeError
from peernode.client.blobs import CHUNK_BYTES_MAX, Blobs, MissingChunks, chunk_of, reference_of, split_value
from peernode.features.blobs.limits import CLIENT_BLOB_HANDLES_MAX
from tests.e2e.access.users import add_user
from tests.e2e.harness.daemons import Daemons, daemons_in
from tests.e2e.harness.ordering import await_first_syncs
from tests.e2e.http.http_client import HttpClient
from tests.e2e.redis.resp import RespClient
from tests.e2e.redis.servers import free_port
from tests.waiting import DEADLINE_S, wait_until

from .content import files_of, load, store

ABSENT = reference_of([chunk_of(b"never uploaded")])


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("blobs")) as daemons:
        await_first_syncs(*daemons.start("ab"))
        yield daemons


@pytest.fixture
def a(pair: Daemons) -> Iterator[Client]:
    with pair.all[0].connect() as client:
        yield client


@pytest.fixture
def b(pair: Daemons) -> Iterator[Client]:
    with pair.all[1].connect() as client:
        yield client


def test_blob_written_on_one_node_is_read_on_the_other(a: Client, b: Client) -> None:
    """The plain program: upload chunks, write the reference, and read the blob on another member."""
    chunks = [*(urandom(CHUNK_BYTES_MAX) for _ in range(10)), b"x", b"x"]
    blobs = Blobs(a)
    assert blobs.unsupported_reason() == ""
    with blobs.upload(sum(map(len, chunks))) as upload:
        for data in chunks:
            upload.add(data)
        a.put("photo", upload.finish().packed + b"image/jpeg")

    ref, rest = split_value(wait_until(lambda: b.get("photo")).value)
    assert ref is not None and rest == b"image/jpeg"
    assert list(Blobs(b).read(ref)) == chunks
    assert Blobs(b).chunks(ref) == upload.chunks == list(map(chunk_of, chunks))
    assert list(Blobs(b).read(ref, upload.chunks[3:5])) == chunks[3:5]
    assert Blobs(b).state(ref, DEADLINE_S) == (ref.size, ref.size, True, "")


def test_local_client_requests_only_the_chunks_whose_files_are_wrong(pair: Daemons, a: Client) -> None:
    """The client verifies the files that it reads, and the daemon repairs a corrupt or missing one."""
    chunks = [urandom(1000) for _ in range(3)]
    ref = store(a, "direct", "k", chunks, b"", acks=1, acks_wait_ms=60_000)
    (corrupt,), (missing,) = (files_of(pair.all[0], it) for it in chunks[1:])
    corrupt.write_bytes(bytes(1000))
    missing.unlink()
    blobs = Blobs(a, "direct")
    with patch.object(blobs._calls, "send", wraps=blobs._calls.send) as send:
        assert list(blobs.read(ref)) == chunks
    assert chunk_of(chunks[0]).hash not in [it.kwargs.get("hash") for it in send.call_args_list]
    assert [corrupt.read_bytes(), missing.read_bytes()] == chunks[1:]


def test_client_with_a_ticket_sends_only_missing_chunks(a: Client) -> None:
    """A remote user resumes an abandoned upload without sending its chunks again, and reads the blob back."""
    add_user(a, "remote", "write --keyspace remote")
    ticket, chunks = (
        a.call("ticket.create", user="remote")["ticket"],
        [urandom(CHUNK_BYTES_MAX) for _ in range(7)],
    )
    with peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S) as client:
        handle = client.call("blob.begin", size=0, keyspace="remote")
        client.call("blob.put", **handle, data=chunks[0], keyspace="remote")
        client.call("blob.close", **handle)
        with Blobs(client, "remote").upload(7 * CHUNK_BYTES_MAX) as upload:
            for data in chunks:
                upload.add(data)
            client.put("k", upload.finish().packed, keyspace="remote")
        assert upload.bytes_sent == 6 * CHUNK_BYTES_MAX
        assert load(client, "remote", "k") == chunks
        assert not client.call("blob.list", ref=reference_of(upload.chunks).packed, keyspace="remote")[
            "directory"
        ]


def test_acknowledged_write_has_its_chunks_on_the_other_member(pair: Daemons, a: Client, b: Client) -> None:
    """That holds for `acks` that the upload did not ask for, for a transaction, and for a copied reference."""
    a.create_keyspace("voted", "coordinated", voters=["b"])
    wait_until(lambda: "voted" in [it["name"] for it in b.keyspaces()])
    for keyspace, acks in (("acked", 1), ("voted", 0)):
        data, options = urandom(1000), {"acks": acks, "acks_wait_ms": 60_000}
        ref = store(a, keyspace, "k", [data], b"", **options)
        assert files_of(pair.all[1], data)
        a.call("kv.put", key="copy", value=ref.packed, keyspace=keyspace, **options)
        wait_until(partial(b.get, "copy", keyspace=keyspace))
        assert load(b, keyspace, "copy") == [data]


def test_no_method_writes_a_reference_to_an_absent_blob(a: Client) -> None:
    """The write is refused whole, even if another keyspace has the blob."""
    a.create_keyspace("bank", "coordinated", voters=["a"])
    a.create_keyspace("notes", "manual")
    a.create_keyspace("big", shards=1, replicas=2)
    wait_until(lambda: a.keyspace("big")["placement"]["state"] == "ok")
    for value in "12":
        a.call("kv.put", key="conflict", value=value, keyspace="notes", context="")
    item = {"key": "k", "value": store(a, "elsewhere", "k", [b"content"]).packed}
    keyspaces = ("plain", "bank", "notes", "big")
    requests = [
        *(("kv.put", {**item, "keyspace": it}) for it in keyspaces),
        *(("kv.mput", {"items": [{"key": "k2", "value": ""}, item], "keyspace": it}) for it in keyspaces),
        ("kv.put", {**item, "keyspace": "plain", "acks": 1}),
        ("kv.resolve", {**item, "key": "conflict", "keyspace": "notes"}),
        ("txn.commit", {"writes": [{**item, "keyspace": "bank"}]}),
    ]
    for request, response in zip(requests, a.call_many(requests), strict=True):
        assert isinstance(response, PeernodeError) and "blob" in response.message, (request, response)
    assert not [item for it in keyspaces for item in a.scan("k", keyspace=it)]
    assert "sharded" in Blobs(a, "big").unsupported_reason()


def test_other_frontends_create_no_dangling_reference(daemons: Daemons) -> None:
    """HTTP checks and marks references, Redis refuses them, and a lost blob is neither chosen nor prolonged."""
    port = free_port()
    web = HttpClient(daemons("a")).start("--redis", f"127.0.0.1:{port}")
    with web.daemon.connect() as node, RespClient(port) as client:
        ref = store(node, "redis", "k", [b"content"])
        assert "blob" in web.ask("PUT", "/v1/kv/new", ABSENT.packed).json["detail"]
        assert web.get("/v1/kv/k?keyspace=redis").headers["peernode-blob-size"] == "7"
        for command in (
            ("SET", "new", ABSENT.packed),
            ("SETRANGE", "k", "20", "changed"),
            ("RENAME", "k", "new"),
        ):
            assert client(*command).startswith(b"-ERR this value refers to a blob")
        assert [(it.key, it.value) for it in node.scan(keyspace="redis")] == [(b"k", ref.packed)]
        node.call("kv.touch", key="k", keyspace="redis", ttl_ms=600_000)
        node.create_keyspace("notes", "manual")
        store(node, "notes", "k", [b"content"])
        version = node.call("kv.get", key="k", keyspace="notes")["version"]
        node.call("kv.put", key="k", value="small", keyspace="notes", context="")
        for path in files_of(web.daemon, b"content"):
            path.unlink()
        for keyspace in ("redis", "notes"):
            with pytest.raises(PeernodeError) as stalled:
                list(Blobs(node, keyspace, stall_s=0).read(ref))
            assert stalled.value.retryable
        with pytest.raises(PeernodeError, match="blob"):
            node.call("kv.touch", key="k", keyspace="redis", ttl_ms=600_000)
        with pytest.raises(PeernodeError, match="blob"):
            node.resolve("k", take=version, keyspace="notes")


def test_user_learns_nothing_about_another_keyspace(a: Client) -> None:
    """In a user's own keyspace, a blob of another keyspace looks like one that was never stored."""
    ref, chunk = store(a, "payroll", "k", [b"salaries"]), chunk_of(b"salaries")
    password = add_user(a, "guest", "write --keyspace guest", "read --keyspace payroll --prefix public/")
    with Client(a.path, timeout_s=DEADLINE_S, password=password) as user:
        own = Blobs(user, "guest", stall_s=0)
        with pytest.raises(NotAllowed):
            Blobs(user, "payroll").chunks(ref)
        assert own.state(ref)[1:] == own.state(ABSENT)[1:]
        for named in (ref, store(user, "guest", "k", [b"own"])):
            with pytest.raises(PeernodeError):
                list(own.read(named, [chunk]))
        with own.upload(8) as upload:
            upload.add_known(chunk)
            with pytest.raises(MissingChunks):
                upload.finish()
        with pytest.raises(PeernodeError, match="not open"):
            user.call(
                "blob.put", **a.call("blob.begin", size=1, keyspace="guest"), data=b"x", keyspace="guest"
            )


def test_bad_requests_are_refused(a: Client) -> None:
    """Malformed lists and references, wrong sizes and steps out of order fail, and handles are bounded."""
    upload = a.call("blob.begin", size=1)
    stored = a.call("blob.put", **upload, data=b"y")["hash"]
    responses = a.call_many(
        [
            ("blob.replicate", {**upload, "acks": 1}),
            ("blob.offer", {**upload, "chunks": b"short"}),
            ("blob.seal", {**upload, "chunks": bytes(35) + b"\1"}),
            ("blob.seal", {**upload, "chunks": stored + b"\0\0\0\2"}),
            ("blob.put", {**upload, "data": b""}),
            ("blob.put", {**upload, "data": bytes(CHUNK_BYTES_MAX + 1)}),
            ("blob.put", {**upload, "data": b"x", "keyspace": "other"}),
            ("blob.state", {"ref": b"text"}),
            ("blob.list", {"ref": ABSENT._replace(hash=stored).packed}),
        ]
    )
    assert all(isinstance(it, PeernodeError) for it in responses), responses
    pins = a.call_many([("blob.pin", {"ref": ABSENT.packed})] * CLIENT_BLOB_HANDLES_MAX)
    assert [it.code for it in pins if isinstance(it, PeernodeError)] == ["overloaded"]
