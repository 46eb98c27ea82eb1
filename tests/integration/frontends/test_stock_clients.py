"""Requests encoded by third-party MessagePack-RPC libraries either work or get an error response.

The bytes come from pynvim 0.6, aio-msgpack-rpc 0.2, msgpack-rpc-python 0.4 and msgpack5rpc 1.1, and include other
encodings that the specification allows.
"""

from collections.abc import Iterator

import msgpack
import pytest

from ...e2e.harness.daemons import Daemon, daemons_in
from .raw_client import RawClient

CLIENT_INFO = b"\x93\x02\xc4\x14nvim_set_client_info\x92\xaepython3-client\x81\xa5major\x00"
"""The first message that pynvim sends: a notification whose method name is encoded as bytes."""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("stock")) as daemons:
        yield daemons("a").start()


@pytest.fixture
def client(daemon: Daemon) -> Iterator[RawClient]:
    with RawClient(daemon.directory / "sock") as connected:
        yield connected


@pytest.mark.parametrize(
    ("put", "value"),
    [
        pytest.param(b"\x94\x00\x01\xa6kv.put\x92\xa1k\xa1v", b"v", id="strings"),
        pytest.param(b"\x94\x00\x01\xa6kv.put\x92\xa1k\xa2\xff\xfe", b"\xff\xfe", id="bytes as a string"),
        pytest.param(b"\x94\x00\x01\xc4\x06kv.put\x92\xc4\x01k\xc4\x01v", b"v", id="strings as bytes"),
        pytest.param(
            b"\xdc\x00\x04\xcc\x00\xd3" + bytes(7) + b"\x01\xd9\x06kv.put"
            b"\xdd\x00\x00\x00\x02\xda\x00\x01k\xdb\x00\x00\x00\x01v",
            b"v",
            id="the longest forms",
        ),
        pytest.param(b"\x94\x00\x01\xa6kv.put\x82\xa3key\xa1k\xa5value\xa1v", b"v", id="a map"),
    ],
)
def test_each_encoding_is_read(client: RawClient, put: bytes, value: bytes) -> None:
    """The daemon accepts str and bin interchangeably, as old libraries need, and non-minimal encodings."""
    client.send(put)
    assert client.receive()[1:3] == [1, None]
    assert client.ask("kv.get", ["k"])[3]["value"] == value


@pytest.mark.parametrize("number", [0, 2**32 - 1])
def test_any_request_id_is_echoed(client: RawClient, number: int) -> None:
    """The lowest and highest request ids are echoed. Some libraries start at 0, and all wrap around."""
    assert client.ask("api.info", [], number)[1:3] == [number, None]


@pytest.mark.parametrize(
    ("method", "params", "code"),
    [
        ("kv.get", [msgpack.ExtType(1, b"x")], "invalid"),
        ("kv.get", [msgpack.Timestamp(1)], "invalid"),
        ("kv.get", [["nested", ["deeper"]]], "invalid"),
        ("kv.get", [], "invalid"),
        ("kv.get", ["k", b"no text"], "invalid"),
        (b"\xff", [], "unknown_method"),
    ],
)
def test_unsupported_arguments_are_rejected(
    client: RawClient, method: str | bytes, params: list[object], code: str
) -> None:
    """A request with unsupported arguments gets an error, and the connection stays usable."""
    client.send(msgpack.packb([0, 7, method, params]))
    _, number, error, _ = client.receive()
    assert (number, error["code"]) == (7, code)
    assert client.ask("api.info")[2] is None


def test_invalid_utf8_is_rejected_where_text_is_required(client: RawClient) -> None:
    """Invalid UTF-8 is rejected in text parameters such as names, because the daemon could not send it on."""
    for raw in (b"\x92\xa1k\xa1\xff", b"\x81\xa1\xff\x01", b"\x91\x81\xa3key\x91\xa1\xff"):
        client.send(b"\x94\x00\x01\xa6kv.get" + raw)
        assert client.receive()[2]["code"] == "invalid"
    client.send(b"\x94\x00\x01\xa1\xff\x90")
    assert client.receive()[2]["code"] == "unknown_method"


@pytest.mark.parametrize(
    "said",
    [
        pytest.param(CLIENT_INFO, id="pynvim"),
        pytest.param(msgpack.packb([2, "kv.put", [{"key": "notified", "value": "v"}]]), id="a method"),
        pytest.param(msgpack.packb([2, "no.such", []]), id="no method"),
        pytest.param(msgpack.packb([1, 1, None, None]), id="an answer"),
    ],
)
def test_notifications_and_responses_from_clients_are_ignored(client: RawClient, said: bytes) -> None:
    """Notifications and responses sent by a client are valid MessagePack-RPC, and the daemon ignores them."""
    client.send(said)
    assert client.ask("kv.get", {"key": "notified"})[2]["code"] == "not_found"
