"""The pipelined requests of one connection for one key take effect in order."""

import socket
from random import Random

import msgpack
import pytest

from peernode import PeernodeError
from peernode.testing import TemporaryCluster

ROUNDS = 20
KEYSPACES = {"default": None, "big": {"shards": 4, "replicas": 2}, "versions": {"policy": "manual"}}


def random_request(rng, keys, counter):
    """Return a method and its parameters, of which `value` is unique."""
    key, value = rng.choice(keys), str(rng.getrandbits(40))
    requests = [
        ("kv.put", {"key": key, "value": value}),
        ("kv.put", {"key": key, "value": value, "if_absent": True}),
        ("kv.put", {"key": key, "value": value, "if_absent": True}),
        ("kv.mput", {"items": [{"key": it, "value": value} for it in keys]}),
        ("kv.delete", {"key": key}),
        ("kv.delete", {"key": key}),
        ("kv.get", {"key": key}),
        ("kv.get", {"key": key}),
        ("kv.mget", {"keys": [*keys, counter or key]}),
    ]
    if counter:
        requests += [("kv.incr", {"key": counter}), ("kv.get", {"key": counter})] * 2
        requests.append(("kv.incr", {"key": counter, "decide": "cluster"}))
    return rng.choice(requests)


def execute(stored, method, params):
    """Apply a request to a dictionary, and return what `summary` makes of the right response."""
    match method:
        case "kv.get":
            return stored.get(params["key"], "not_found")
        case "kv.mget":
            return list(map(stored.get, params["keys"]))
        case "kv.delete":
            return stored.pop(params["key"], None) is not None
        case "kv.incr":
            number = int(stored.get(params["key"], 0)) + 1
            stored[params["key"]] = b"%d" % number
            return number
    if params.get("if_absent") and params["key"] in stored:
        return "exists"
    stored.update((item["key"], item["value"].encode()) for item in params.get("items", [params]))
    return None


def summary(response):
    if isinstance(response, PeernodeError):
        return response.code
    if "items" in response:
        return [it.get("value") for it in response["items"]]
    return response.get("deleted", response.get("value"))


@pytest.mark.parametrize("role", [0, 1, 2], ids=["decider", "backup", "other"])
@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_pipelined_requests_for_a_key_keep_their_order(shared, role, keyspace):
    """Reads, and plain and conditional writes, answer as if each had waited for the last."""
    node, rng = shared.client(name := shared.roles()[role]), Random(role)
    if options := KEYSPACES[keyspace]:
        shared.client().create_keyspace(keyspace, **options)
    shared.wait_converged()
    for prefix in (f"pipeline/{name}/{number:02}/" for number in range(ROUNDS)):
        keys, stored = [f"{prefix}a", f"{prefix}b"], {}
        counter = None if keyspace == "versions" else f"{prefix}counter"
        for _ in range(2):  # the second pipeline finds durable keys
            requests = [random_request(rng, keys, counter) for _ in range(rng.randint(1, 16))]
            requests.append(("kv.mget", {"keys": keys}))
            responses = node.call_many(
                (method, {**params, "keyspace": keyspace}) for method, params in requests
            )
            assert list(map(summary, responses)) == [execute(stored, *it) for it in requests], requests


def test_a_read_does_not_see_later_writes_on_a_single_node():
    """The read waits for the commit of the first put, which would also include the later writes."""
    with TemporaryCluster(1) as cluster:
        put = "kv.put", {"key": "k", "value": "1"}
        get, delete = ((method, {"key": "k"}) for method in ("kv.get", "kv.delete"))
        responses = cluster.client().call_many([put, get, delete, get] * ROUNDS)
        assert list(map(summary, responses)) == [None, b"1", True, "not_found"] * ROUNDS


def test_a_read_sees_the_pipelined_write_of_a_collection(shared):
    """A change of members does not stage the key's own entry, which must not make the read return early."""
    node = shared.client()
    for number in range(ROUNDS):
        members = [{"name": b"%d" % number, "value": b"value"}]
        *_, pipelined = node.call_many(
            [
                ("kv.put_members", {"key": "pipeline/hash", "type": "hash", "members": members}),
                ("kv.get", {"key": "pipeline/hash"}),
            ]
        )
        assert pipelined["value"] == node.call("kv.get", key="pipeline/hash")["value"]


@pytest.mark.parametrize("role", [0, 2], ids=["decider", "other"])
@pytest.mark.parametrize("if_absent", [False, True], ids=["plain", "conditional"])
def test_ephemeral_put_waits_for_an_earlier_condition(shared, role, if_absent):
    """Although its own node decides it, the put of an ephemeral key does not overtake a pipelined condition."""
    node = shared.client(name := shared.roles()[role])
    for key in (f"ephemeral/{name}/{if_absent}/{number}" for number in range(ROUNDS)):
        first, second, got = node.call_many(
            [
                ("kv.put", {"key": key, "value": "first", "if_absent": True}),
                ("kv.put", {"key": key, "value": "second", "if_absent": if_absent, "while": "connection"}),
                ("kv.get", {"key": key}),
            ]
        )
        assert (summary(first), summary(second)) == (None, "exists" if if_absent else None)
        assert got["value"] == (b"first" if if_absent else b"second")


@pytest.mark.parametrize("role", [0, 2], ids=["decider", "other"])
def test_waiting_ephemeral_put_ends_with_its_connection(shared, role):
    """The first response finds the client gone while the put waits. The key is written, and deleted at once."""
    node = shared.client(name := shared.roles()[role])
    for key in (f"ephemeral-gone/{name}/{number:02}" for number in range(ROUNDS)):
        requests = [
            [0, 1, "kv.get", [{"key": key}]],
            [0, 2, "kv.put", [{"key": key, "value": "first", "if_absent": True}]],
            [0, 3, "kv.put", [{"key": key, "value": "second", "while": "connection"}]],
        ]
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(node.status()["socket"])
            client.shutdown(socket.SHUT_RD)
            client.sendall(b"".join(map(msgpack.packb, requests)))
            shared.wait_until(lambda key=key: "deleted" in node.call("sync.keys", prefix=key))
