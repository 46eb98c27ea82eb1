"""Every socket method touches only what its declared needs say, and a restricted user learns nothing else."""

import json
from base64 import b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from peernode.admin.method_needs import METHOD_NEEDS
from peernode.client import Client
from peernode.client.blob_format import chunk_of, reference_of
from peernode.client.errors import Conflict, NotAllowed, PeernodeError
from peernode.method_table import METHOD_TABLE, REPORT_TOPIC, TEST_ONLY_METHODS
from peernode.protocol.keyspaces.definitions import CONFLICT_LOG_KEYSPACE
from tests.e2e.access.users import add_user
from tests.e2e.harness.daemons import Daemon, daemons_in
from tests.integration.access.recording import RECORDING, recorded
from tests.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.slow

EVERY_GRANT = ("admin --all-keyspaces", "admin --status", "write --topics ''", "write --cache ''")
FREE_METHODS = {
    "api.info",
    "auth.login",
    "auth.whoami",
    "members.list",
    "members.revocations",
    "members.roster",
    "members.subscribe",
    "kv.token",
    "kv.keepalive",
    "event.reply",
    "blob.close",
    "cut.read",
}
KEYSPACES = {
    "plain": {},
    "bank": {"policy": "coordinated"},
    "notes": {"policy": "manual"},
    "big": {"shards": 2, "replicas": 1},
}
CHUNK = chunk_of(b"x")
REF = reference_of([CHUNK]).packed
KEY_REQUESTS: dict[str, dict[str, Any]] = {
    "kv.put": {"key": b"b/k", "value": "1"},
    "kv.get": {"key": b"b/k"},
    "kv.touch": {"key": "b/k", "ttl_ms": 600_000},
    "kv.mput": {"items": [{"key": "a/k", "value": "v"}, {"key": "b/l", "value": "v"}]},
    "kv.mget": {"keys": ["a/k", "b/l"]},
    "kv.resolve": {"key": "b/k", "value": "v"},
    "kv.delete": {"key": "b/k", "history": True},
    "kv.history": {"prefix": "b/"},
    "kv.recover": {"key": "b/k"},
    "kv.erase": {"key": "b/k"},
    "kv.delete_prefix": {"prefix": "b/k", "history": True},
    "kv.incr": {"key": "b/n"},
    "kv.put_members": {"key": "b/h", "type": "set", "members": [{"name": "m"}]},
    "kv.members": {"key": "b/h"},
    "kv.scan": {"prefix": "b/"},
    "kv.watch": {"prefix": "b/", "changes_only": True},
    "kv.conflicts": {"prefix": "b/"},
    "sync.keys": {"prefix": "b/"},
    "blob.begin": {"size": 1},
    **{f"blob.{verb}": {"ref": REF} for verb in ("pin", "state", "list")},
    "blob.get": {"ref": REF, **CHUNK._asdict()},
}
REQUESTS: list[tuple[str, dict[str, Any]]] = [
    *(
        (method, {**params, "keyspace": name})
        for name in KEYSPACES
        for method, params in KEY_REQUESTS.items()
    ),
    ("kv.get", {"key": "b/k", "keyspace": "bank", "level": "quorum"}),
    ("kv.get", {"key": "b/k", "keyspace": "plain", "track": True}),
    ("kv.conflicts", {}),
    *((f"kv.{verb}", {"key": "a/k", "value": REF, "keyspace": "notes"}) for verb in ("put", "resolve")),
    ("kv.mput", {"items": [{"key": "a/k", "value": REF}], "keyspace": "plain"}),
    *((f"blob.{verb}", {"handle": 1, "chunks": b"", "keyspace": "plain"}) for verb in ("offer", "seal")),
    ("blob.put", {"handle": 1, "data": b"x", "keyspace": "plain"}),
    ("blob.replicate", {"handle": 1, "keyspace": "plain"}),
    ("blob.pin", {}),
    (
        "txn.commit",
        {
            "checks": [{"keyspace": "bank", "key": "b/c", "absent": True}],
            "writes": [{"keyspace": "bank", "key": "a/w", "value": "v"}],
        },
    ),
    ("cut.open", {}),
    ("cut.open", {"keyspaces": ["bank"], "prefix": "b/"}),
    ("txn.status", {"txid": "0"}),
    ("keyspace.create", {"name": "stock", "policy": "primary"}),
    ("keyspace.primary", {"name": "stock", "node": "a"}),
    ("keyspace.voters", {"name": "bank", "voters": ["a"]}),
    ("keyspace.locate", {"name": "big", "key": "b/k"}),
    *((f"keyspace.{verb}", {"name": "big"}) for verb in ("show", "rebalance")),
    *((f"keyspace.{verb}", {"name": "stock", "id": "1"}) for verb in ("keep", "drop")),
    *((f"lock.{verb}", {"name": "l"}) for verb in ("acquire", "renew", "release")),
    ("event.publish", {"topic": "t", "data": "d"}),
    ("event.subscribe", {"pattern": "t*", "answers": True}),
    ("event.request", {"topic": "t", "timeout_ms": 1}),
    ("event.request", {"topic": REPORT_TOPIC, "data": json.dumps({"about": "trail", "key": "aw=="})}),
    ("event.reply", {"request": "none"}),
    ("event.permit", {"request": "none", "attempt": 1}),
    ("event.answer", {"request": "none"}),
    *(("cache.put", {"key": key, "value": "v"}) for key in ("c", "cc", "d")),
    *((f"cache.{verb}", {"key": "c"}) for verb in ("get", "delete", "invalidate")),
    ("cache.invalidate", {"pattern": "c*"}),
    ("bridge.heartbeat", {"name": "files /srv", "pid": 1}),
    (
        "bridge.lost",
        {"bridge": {"kind": "keep", "place": "/a", "keyspace": "k", "role": "failover"}, "path": "/b"},
    ),
    ("bridge.sent", {"keyspace": "k", "version": [1, 2, 3]}),
    ("bridge.senders", {}),
    ("bridge.state", {"bridge": {"kind": "files", "place": "/srv", "keyspace": "k", "role": "receives"}}),
]
REQUESTS += [(it, {}) for it in sorted(METHOD_NEEDS.keys() - dict(REQUESTS).keys() - {"auth.login"})]


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("needs")) as daemons:
        daemon = daemons("a").start("--tag", "rack=secret", prefix=RECORDING)
        with daemon.connect() as owner:
            for name, options in KEYSPACES.items():
                owner.call("keyspace.create", name=name, **options)
            wait_until(lambda: owner.keyspace("big")["placement"]["state"] == "ok")
            for name in KEYSPACES:
                owner.put_many(
                    {"0secret": "secret", "a/1": "1", "a/2": "2", "a0secret": "secret"}, keyspace=name
                )
        yield daemon


def password_of(daemon: Daemon, name: str, *grants: str) -> str:
    with daemon.connect() as owner:
        return add_user(owner, name, *grants)


def as_user(daemon: Daemon, name: str, *grants: str) -> Client:
    return Client(
        daemon.directory / "sock", timeout_s=DEADLINE_S, password=password_of(daemon, name, *grants)
    )


def outcome(client: Client, method: str, **params: object) -> Any:
    return client.call_many([(method, params)])[0]


def report(client: Client, about: str, **fields: object) -> Any:
    return outcome(
        client,
        "event.request",
        topic=REPORT_TOPIC,
        data=json.dumps({"about": about, **fields}),
        timeout_ms=60_000,
    )


def test_methods_touch_only_what_they_need(daemon: Daemon) -> None:
    """Each access of a method lies within the needs that were checked for it, in every kind of keyspace."""
    password, touching = password_of(daemon, "all", *EVERY_GRANT), set()
    for method, params in REQUESTS:
        with (
            Client(daemon.directory / "sock", timeout_s=DEADLINE_S, password=password) as user,
            recorded(daemon) as record,
        ):
            response = outcome(user, method, **params)
        assert not isinstance(response, NotAllowed), (method, response)
        assert bool(record.needs) or method in FREE_METHODS, (method, response)
        assert not record.uncovered, (method, params)
        touching |= {method} if record.touched else set()
    assert touching >= {
        *KEY_REQUESTS,
        "txn.commit",
        "lock.renew",
        "event.subscribe",
        "cache.clear",
        "keyspace.drop",
    }


def test_recording_detects_unchecked_access(daemon: Daemon) -> None:
    """The recording reports an access for which no need was checked."""
    with daemon.connect() as owner, recorded(daemon) as record:
        owner.put("unchecked", "v")
    assert [it.prefix for it in record.uncovered] == [b"unchecked"]


def test_methods_without_needs_are_refused(daemon: Daemon) -> None:
    """No grant allows a method that declares no needs, even on the owner's connection."""
    undeclared = METHOD_TABLE.keys() - METHOD_NEEDS.keys() - TEST_ONLY_METHODS
    assert {
        it for it in METHOD_TABLE if it.startswith(("user.", "ticket.", "cluster.", "secret."))
    } <= undeclared
    with as_user(daemon, "all", *EVERY_GRANT) as user:
        assert all(isinstance(outcome(user, it), NotAllowed) for it in undeclared)


def test_refused_requests_touch_nothing(daemon: Daemon) -> None:
    """A request with one key outside the user's prefix is refused whole, with the command that would allow it."""
    with as_user(daemon, "writer", *(f"write --keyspace {it} --prefix a/" for it in KEYSPACES)) as user:
        with recorded(daemon) as record:
            refusals = user.call_many(it for it in REQUESTS if it[0] not in FREE_METHODS)
        assert all(isinstance(it, NotAllowed) and "peernode user grant writer" in it.hint for it in refusals)
        assert not record.touched


@pytest.mark.parametrize("keyspace", ["plain", "bank"])
def test_reader_finds_no_former_value(daemon: Daemon, keyspace: str) -> None:
    """Only the grant to write a key shows its history. No response to a reader of everything has a former value."""
    with daemon.connect() as owner:
        for key in ("h/own", "h/other"):
            for value in (f"former {key}", "current"):
                owner.put(key, value, keyspace=keyspace, history=True)
    ranges = ({"prefix": ""}, {"prefix": "h/"}, {"key": "h/other"}, {"prefix": "h/own", "after": b""})
    methods = ("kv.history", "kv.recover", "kv.erase", "kv.scan", "kv.get", "kv.conflicts", "sync.keys")
    grants = ("read --all-keyspaces", f"write --keyspace {keyspace} --prefix h/own")
    with as_user(daemon, f"curious-{keyspace}", *grants) as user:
        seen = [outcome(user, method, keyspace=keyspace, **keys) for method in methods for keys in ranges]
        seen += [outcome(user, "kv.scan", keyspace=f"{CONFLICT_LOG_KEYSPACE:016x}"), user.keyspaces()]
        assert isinstance(
            outcome(user, "kv.retain", keyspace=keyspace, prefix="h/own", keep_ms=0), NotAllowed
        )
    assert "former h/own" in repr(seen) and "former h/other" not in repr(seen)


@pytest.mark.parametrize("keyspace", KEYSPACES)
def test_reader_of_a_prefix_learns_no_other_key(daemon: Daemon, keyspace: str) -> None:
    """Cached gets, other spellings of the keyspace, cursors and tokens reveal nothing outside the granted prefix."""
    with (
        daemon.connect() as owner,
        as_user(daemon, keyspace, f"read --keyspace {keyspace} --prefix a/") as user,
    ):
        for spelling in (keyspace, f" {keyspace} ", owner.keyspace(keyspace)["id"]):
            allowed, other = ({"key": key, "keyspace": spelling} for key in (b"a/1", b"0secret"))
            outcome(owner, "kv.get", **other)
            assert isinstance(outcome(user, "kv.get", **other), NotAllowed)
            if (keyspace, len(spelling)) != ("big", 16):  # a sharded keyspace cannot be read by id
                assert user.call("kv.get", **allowed)["value"] == b"1"
        seen: list[object] = [user.members(), urlsafe_b64decode(user.token())]
        for method in ("kv.scan", "kv.conflicts", "sync.keys"):
            assert isinstance(outcome(user, method, keyspace=keyspace, prefix="a"), NotAllowed)
            for after in (None, b"", b"0", b"a/1", b"a/\xff", b"\xff" * 9):
                seen.append(outcome(user, method, keyspace=keyspace, prefix="a/", after=after, limit=1))
        wide = owner.call("kv.watch", keyspace=keyspace, changes_only=True)["token"]
        assert outcome(user, "kv.watch", keyspace=keyspace, prefix="a/", **{"from": wide}).code == "invalid"
        with user.watch("a/", keyspace=keyspace) as changes:
            owner.put_many({"0secret2": "secret", "a/last": "v"}, keyspace=keyspace)
            for change in changes:
                seen += [change, urlsafe_b64decode(change.token)]
                if change.key == b"a/last":
                    break
        assert "secret" not in repr(seen)


def test_edited_watch_token_stays_within_the_prefix(daemon: Daemon) -> None:
    """A watch token whose position lies before the prefix lists only keys with the prefix."""
    with as_user(daemon, "plain", "read --keyspace plain --prefix a/") as user:
        token = msgpack.unpackb(
            urlsafe_b64decode(user.call("kv.watch", keyspace="plain", prefix="a/")["token"])
        )
        edited = urlsafe_b64encode(msgpack.packb([*token[:-1], b"0"])).decode()
        with user.watch("a/", keyspace="plain", resume=edited) as changes:
            assert next(iter(changes)).key == b"a/1"


def test_reserved_topics_are_never_granted(daemon: Daemon) -> None:
    """A grant of all topics covers no reserved topic, whether it is named, escaped or matched by a wildcard."""
    with daemon.connect() as owner, as_user(daemon, "topics", "write --topics ''") as user:
        for pattern in ("peernode.*", "peernode-*", r"peernode\-report"):
            assert isinstance(outcome(user, "event.subscribe", pattern=pattern), NotAllowed)
        assert isinstance(outcome(user, "event.publish", topic="peernode-x", data=""), NotAllowed)
        assert isinstance(report(user, "figures"), NotAllowed)
        for pattern in ("*", "peernode*", "peernode?x"):
            with user.subscribe(pattern) as events:
                owner.publish("peernode-x", "")
                owner.publish("peernode_x", "")
                assert next(iter(events)).topic == "peernode_x"


def test_diagnostics_hide_key_names(daemon: Daemon) -> None:
    """Reports are judged by their subject, and name keys only to a user who may read them."""
    with (
        daemon.connect() as owner,
        as_user(daemon, "monitor", "read --status") as monitor,
        as_user(daemon, "operator", "admin --status") as operator,
    ):
        owner.call("bridge.heartbeat", name="files /srv", pid=1, problems=["cannot write payroll"])
        cursor = owner.call("node.log", last=0)["next"]
        cursors = {owner.status()["id"]: cursor}
        txid = owner.call("txn.commit", writes=[{"keyspace": "bank", "key": "payroll", "value": ""}])["txid"]
        assert isinstance(report(operator, "trail", key=b64encode(b"payroll").decode()), NotAllowed)
        assert all(isinstance(report(monitor, it), NotAllowed) for it in ("log", "examination", "other"))
        assert monitor.members()[0]["tags"] == {"rack": "secret"}
        wait_until(
            lambda: (
                "payroll"
                in repr(
                    [outcome(monitor, "kv.get", key="payroll").code, owner.call("node.log", after=cursor)]
                )
            )
        )
        for client in (owner, operator):
            views = [
                client.call("node.health"),
                client.call("node.log", after=cursor),
                report(client, "log", after=cursors),
            ]
            views += [report(client, "figures"), report(client, "examination")]
            assert [("payroll" in repr(it)) for it in views] == [client is owner] * len(views)
            assert not any(isinstance(it, PeernodeError) or "malformed" in repr(it) for it in views)
        assert "payroll" not in repr(outcome(operator, "txn.status", txid=txid))


def test_cache_notices_hide_wider_patterns(daemon: Daemon) -> None:
    """An invalidation whose pattern reaches beyond a subscriber's grant arrives without its text."""
    with (
        daemon.connect() as owner,
        as_user(daemon, "cache", "read --cache a/") as user,
        user.cache_subscribe("a/*") as notices,
    ):
        for pattern, expected in ((b"*secret", b"*"), (b"a/b*", b"a/b*")):
            owner.call("cache.invalidate", pattern=pattern)
            assert notices.hear(DEADLINE_S).params["pattern"] == expected


def test_fences_and_request_ids_are_per_user(daemon: Daemon) -> None:
    """A user neither releases another's lock by omitting the fence, nor repeats another's request by its id."""
    with (
        as_user(daemon, "one", "write --all-keyspaces") as one,
        as_user(daemon, "two", "write --all-keyspaces") as two,
    ):
        fence = one.call("lock.acquire", name="shared")
        assert isinstance(outcome(two, "lock.release", name="shared"), Conflict)
        assert one.call("lock.release", name="shared") == fence
        for keyspace in ("plain", "bank", "big"):
            put = {"key": "r", "value": "v", "keyspace": keyspace, "request_id": b"r" * 16}
            first, repeated, other = (it.call("kv.put", **put)["version"] for it in (one, one, two))
            assert first == repeated != other


def test_login_cannot_keep_earlier_subscriptions(daemon: Daemon) -> None:
    """A connection that tracks a key or has a subscription cannot become another user, who would hear of it."""
    password = password_of(daemon, "guest")
    for method, params in (("kv.get", {"key": "k", "track": True}), ("event.subscribe", {"pattern": "*"})):
        with daemon.connect() as client:
            outcome(client, method, **params)
            assert isinstance(outcome(client, "auth.login", password=password), NotAllowed)


def test_requests_behind_a_failed_login_are_refused(daemon: Daemon) -> None:
    """Pipelined requests do not run with the rights of the socket's owner, and a valid login ends the refusals."""
    password = password_of(daemon, "retrying", "read --keyspace default")
    with daemon.connect() as client:
        client.put("behind", "old")
        requests = [("kv.get", {"key": "behind"}), ("kv.put", {"key": "behind", "value": "new"})]
        _, *responses = client.call_many([("auth.login", {"password": "pnp1revoked"}), *requests])
        assert [type(it) for it in responses] == [NotAllowed, NotAllowed]
        client.call("auth.login", password=password)
        assert client.get("behind").value == b"old"


@pytest.mark.parametrize(
    "grant", ["read --all-keyspaces", "write --keyspace {}", "read --keyspace {} --prefix a/"]
)
def test_creating_an_existing_keyspace_needs_no_admin(daemon: Daemon, grant: str) -> None:
    """Any grant on its keys lets a user repeat the creation of a keyspace, but not with other settings."""
    with as_user(daemon, f"app-{len(grant)}", *{grant.format(name) for name in (*KEYSPACES, "new")}) as user:
        for name, options in KEYSPACES.items():
            assert user.create_keyspace(name, **options)["created"] is False
        assert user.create_keyspace("bank", "coordinated", voters=["a"])["created"] is False
        for params in (
            {"name": "new"},
            {"name": "bank"},
            {"name": "bank", "policy": "coordinated", "voters": ["nobody"]},
            {"name": "big", "shards": 4, "replicas": 1},
            {"name": "plain", "shards": 2},
        ):
            assert isinstance(outcome(user, "keyspace.create", **params), NotAllowed), params


def test_creating_a_keyspace_does_not_reveal_that_it_exists(daemon: Daemon) -> None:
    """A user without a grant on a keyspace gets the same refusal whether or not it exists."""
    with as_user(daemon, "stranger", "write --keyspace plain", "read --status") as user:
        existing, missing = (
            outcome(user, "keyspace.create", name=name, policy="coordinated") for name in ("bank", "none")
        )
    assert isinstance(existing, NotAllowed)
    assert (existing.message, existing.hint) == (
        missing.message.replace("none", "bank"),
        missing.hint.replace("none", "bank"),
    )
