"""Users on both Redis ports. Database 0 is sharded, database 1 has all its shards on `b`, and the others are not."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import sha1
from itertools import count
from pathlib import Path

import pytest

from peernode.frontends.redis.resp.encoder import OK, ONE, PONG, QUEUED, ZERO, array, bulk

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.ordering import await_first_syncs
from ..harness.patched_daemon import patched
from ..redis.cluster.members import KEYS, Member, create, start_with_ports
from ..redis.resp import RespClient, split_array
from ..redis.servers import free_port
from ..storage.lost_stores import founder_and_member, lose_store
from .redis_errors import codes
from .users import add_user, grant_params

REMOTE, PLAIN, OTHER = 1, 2, 3
NULL = b"$-1\r\n"
SCRIPTS = "write --scripts"
CALL = "return redis.call(unpack(ARGV))"
RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"
DELETE_MATCHING = "for i, name in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', name); end"
NUMBERS = count()

IGNORES_CHANGES = """
from peernode.api.access.control import AccessControl
review = AccessControl._review
AccessControl._review = lambda self, logins: review(self, [it for it in logins if it.user != 'stale'])
"""
"""Keeps the rights of the open connections of the user `stale`, like a node that has not received a revocation."""

LISTS_ALL_DENIALS = """
from peernode.api.access import audit
audit.AUDIT_LINES_MAX = 10_000
"""
"""Otherwise the denials of earlier tests in the same second could displace the line that a test waits for."""
PAUSES_FLUSH = """
from peernode.frontends.redis.commands import keys
flush = keys._flush
def paused_flush(databases):
    log = databases[0].context.log
    log.event('test.flush_started')
    try:
        while databases[0].context.api.node.users.user('app'):
            yield
        yield
        return (yield from flush(databases))
    finally:
        log.event('test.flush_ended')
keys._flush = paused_flush
"""
"""Makes FLUSHDB wait until the user `app` has been removed."""


class Cluster:
    """Two members with both ports. `b` requires a user."""

    def __init__(self, a: Member, b: Member, connections: ExitStack) -> None:
        self.a, self.b, self._connections = a, b, connections

    def connect(self, port: int = 0) -> RespClient:
        return self._connections.enter_context(RespClient(port or self.a.port))

    def default(self, database: int = PLAIN) -> RespClient:
        client = self.connect()
        assert client("SELECT", database) == OK
        return client

    def add(self, *grants: str, name: str = "") -> tuple[str, str]:
        """Add a user, and return the name and password once both members accept them."""
        name = name or f"user{next(NUMBERS)}"
        with self.a.daemon.connect() as owner:
            password = add_user(owner, name, *grants)
        with RespClient(self.b.port) as client:
            wait_until(lambda: client("AUTH", password) == OK, what="the user on b")
        return name, password

    def log_in(self, user: tuple[str, str], database: int = PLAIN, port: int = 0) -> RespClient:
        client = self.connect(port)
        assert client.ask(("AUTH", *user), ("SELECT", database)) == [OK, OK]
        return client

    def user(self, *grants: str, database: int = PLAIN, port: int = 0) -> RespClient:
        return self.log_in(self.add(*grants), database, port)

    def call(self, method: str, **params: object) -> None:
        with self.a.daemon.connect() as owner:
            owner.call(method, **params, wait_ms=0)


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Member, Member]]:
    with daemons_in(tmp_path_factory.mktemp("users")) as daemons:
        a = start_with_ports(
            daemons, "a", "--redis-locks", "lock:*", patch=IGNORES_CHANGES + LISTS_ALL_DENIALS
        )
        b = start_with_ports(daemons, "b", "--require-user", "--tag", "remote=yes")
        await_first_syncs(*daemons.all)
        create(daemons, "redis")
        create(daemons, f"redis/{REMOTE}", on="remote=yes")
        yield a, b


@pytest.fixture
def cluster(members: tuple[Member, Member]) -> Iterator[Cluster]:
    with ExitStack() as connections:
        cluster = Cluster(*members, connections)
        assert cluster.connect().ask(["FLUSHALL"], ("CONFIG", "SET", "notify-keyspace-events", "")) == [
            OK,
            OK,
        ]
        yield cluster


def keys(level: str, database: int = PLAIN, prefix: str = "app:") -> str:
    return f"{level} --keyspace {f'redis/{database}' if database else 'redis'} --prefix '{prefix}'"


def assert_refused(client: RespClient, *requests: str) -> None:
    assert dict(zip(requests, codes(client, *requests), strict=True)) == dict.fromkeys(requests, "NOPERM")


def await_log(daemon: Daemon, *words: str) -> None:
    wait_until(
        lambda: any(all(it in line for it in words) for line in daemon.log.read_text().splitlines()),
        what=f"a log line with {words}",
    )


def test_each_form_of_login_works_on_both_ports(cluster: Cluster) -> None:
    """With --require-user, nothing is served before a login or after RESET."""
    name, password = cluster.add()
    for client in map(cluster.connect, (cluster.b.port, cluster.b.cluster_port)):
        for login in "AUTH", "AUTH default", f"AUTH {name}", f"HELLO 3 AUTH {name}":
            assert set(codes(client, "AUTH x", "AUTH default x", f"AUTH other {password}")) == {"WRONGPASS"}
            assert set(codes(client, "GET k", "HELLO 3", "ACL WHOAMI")) == {"NOAUTH"}
            assert codes(client, f"{login} {password}", "INFO", "ACL LIST") == ["ok", "ok", "ERR"]
            assert client.ask(("ACL", "WHOAMI"), ["RESET"]) == [bulk(name.encode()), b"+RESET\r\n"]
    await_log(cluster.b.daemon, "audit.login_failed", "no_password")
    assert password not in cluster.b.daemon.log.read_text()


def test_wrong_shared_password_is_audited(daemons: Daemons, tmp_path: Path) -> None:
    """The line has the client's address, but not what it sent."""
    (secret := tmp_path / "password").write_text("sesame\n")
    node = daemons("a").start("--redis", str(port := free_port()), "--redis-password-file", str(secret))
    with RespClient(port) as client:
        assert codes(client, "AUTH barley", "AUTH sesame") == ["WRONGPASS", "ok"]
        assert client("ACL", "WHOAMI") == bulk(b"default")
    await_log(node, "audit.login_failed", "redis", "127.0.0.1", "wrong_password")
    assert "barley" not in node.log.read_text()


def test_login_is_unavailable_before_the_first_sync(daemons: Daemons) -> None:
    """A node that may lack a revocation replies LOADING, which clients retry."""
    a, b = founder_and_member(daemons)
    lose_store(a)
    b.kill()
    a.start("--redis", str(port := free_port()))
    with RespClient(port) as client:
        assert codes(client, "AUTH app pnp1unknown") == ["LOADING"]


def test_revocation_closes_connections(cluster: Cluster) -> None:
    """Only a loss of rights closes them, on every node. A revoked password does not become `default`."""
    name, password = user = cluster.add()
    clients = [cluster.log_in(user), cluster.log_in(user, 0, cluster.b.cluster_port)]
    logged_out = cluster.log_in(user)
    logged_out("RESET")
    for method, params in ("user.ungrant", grant_params(keys("read"))), ("user.remove", {}):
        cluster.call("user.grant", name=name, **grant_params(keys("read")))
        probe = cluster.log_in(user, port=cluster.b.port)
        wait_until(lambda probe=probe: probe("GET", "app:1") == NULL, what="the grant on b")
        clients += [probe, cluster.log_in(user)]
        assert {it("PING") for it in clients} == {PONG}
        cluster.call(method, name=name, **params)
        while clients:
            with pytest.raises(EOFError):
                clients.pop().answer()
    assert codes(logged_out, "PING", f"AUTH {password}", "GET k") == ["ok", "WRONGPASS", "NOAUTH"]
    await_log(cluster.b.daemon, "audit.closed", name)


def test_revocation_stops_running_and_pipelined_commands(daemons: Daemons) -> None:
    """An ordinary disconnect would let FLUSHDB run to completion."""
    node = daemons("a").start("--redis", str(port := free_port()), prefix=patched(PAUSES_FLUSH))
    with node.connect() as owner, RespClient(port) as client, RespClient(port) as default:
        assert client.ask(("AUTH", add_user(owner, "app", "write --keyspace redis")), ("SET", "k", 1)) == [
            OK,
            OK,
        ]
        client.sock.sendall(b"FLUSHDB\r\nDEL k\r\n")
        await_log(node, "test.flush_started")
        owner.call("user.remove", name="app")
        await_log(node, "test.flush_ended")
        assert default("EXISTS", "k") == ONE


@pytest.mark.parametrize("database", [0, REMOTE, PLAIN])
def test_reader_of_a_prefix_learns_no_other_key(cluster: Cluster, database: int) -> None:
    """That includes pipelines, which take the GET fast path or are forwarded as one batch."""
    assert cluster.default(database)("MSET", "app:1", "v", "secret", "hidden") == OK
    client = cluster.user(keys("read", database), database=database)
    first, present, last, absent = client.ask(*[("GET", it) for it in ("app:1", "secret", "app:1", "absent")])
    assert first == last == bulk(b"v")
    assert present.startswith(b"-NOPERM") and b"peernode user grant" in present
    assert present.replace(b"secret", b"absent") == absent
    assert_refused(
        client, "KEYS *", "KEYS app*", "SCAN 0", "SCAN 0 MATCH app:* MATCH *", "RANDOMKEY", "DBSIZE"
    )
    assert_refused(
        client, "MGET app:1 secret", "WATCH secret", "DEL app:1", "FLUSHDB", "FLUSHALL", "EVAL x 0"
    )
    assert client("KEYS", "app:*") == client("KEYS", r"app\:*") == array([bulk(b"app:1")])
    assert b"keys=" not in client("INFO", "keyspace")
    await_log(cluster.a.daemon, "audit.denied", "mget")


def test_cluster_port_checks_before_it_redirects(cluster: Cluster) -> None:
    """The topology needs no grant, but the keys of a slot do."""
    client = cluster.user(keys("write", 0), database=0, port=cluster.a.cluster_port)
    assert set(codes(client, *(f"SET app:{it} 1" for it in KEYS))) == {"ok", "MOVED"}
    assert set(codes(client, "CLUSTER SLOTS", "CLUSTER SHARDS", "READONLY", "COMMAND")) == {"ok"}
    assert_refused(
        client, *(f"GET {it}" for it in KEYS), "CLUSTER GETKEYSINSLOT 1 9", "CLUSTER COUNTKEYSINSLOT 1"
    )
    assert b"keys=" not in client("INFO", "keyspace")


def test_shard_checks_forwarded_commands(cluster: Cluster) -> None:
    """The primary refuses a user whose own node still accepts the command."""
    grant = keys("write", REMOTE)
    client = cluster.log_in(cluster.add(grant, keys("read", REMOTE), name="stale"), REMOTE)
    assert set(codes(client, "WATCH app:1", "MULTI", "SET app:1 v", "EXEC")) == {"ok"}
    cluster.call("user.ungrant", name="stale", **grant_params(grant))
    wait_until(lambda: codes(client, "SET app:1 v") == ["NOPERM"], what="the refusal of a write")
    assert codes(client, "MULTI", "DEL app:1", "EXEC", "GET app:1") == ["ok", "ok", "EXECABORT", "ok"]
    cluster.call("user.remove", name="stale")
    wait_until(lambda: codes(client, "GET app:1") == ["NOPERM"], what="the refusal of a read")
    await_log(cluster.b.daemon, "audit.denied", "stale", "shard")


def test_forwarded_copy_does_not_confuse_databases(cluster: Cluster) -> None:
    """Write access to database 0 does not allow a write to the shard of another database."""
    assert cluster.default(REMOTE)("SET", "app:{1}", "v") == OK
    client = cluster.user(keys("read", REMOTE), keys("write", 0), database=REMOTE)
    assert codes(client, "COPY app:{1} app:{1}copy DB 0") == ["ERR"]
    assert client("EXISTS", "app:{1}copy") == ZERO


def test_transaction_with_a_forbidden_command_does_nothing(cluster: Cluster) -> None:
    """Each command is checked in the database that the SELECTs before it will have selected."""
    client = cluster.user(keys("write"), keys("write", OTHER, "other:"))
    for select, key in (OTHER, "app:2"), (99, "other:1"):
        replies = codes(client, "MULTI", "SET app:1 v", f"SELECT {select}", f"SET {key} v", "EXEC")
        assert replies == ["ok", "ok", "ok", "NOPERM", "EXECABORT"]
    assert_refused(client, "MSET app:1 v secret v", f"MOVE app:1 {OTHER}", f"COPY app:1 app:2 DB {OTHER}")
    assert client("EXISTS", "app:1") == ZERO
    assert client.ask(["MULTI"], ("SELECT", OTHER), ("SET", "other:1", 1), ["EXEC"])[-1] == array([OK, OK])


def test_script_with_a_forbidden_command_does_nothing(cluster: Cluster) -> None:
    """Undeclared keys and other databases are checked too."""
    client = cluster.user(keys("write"), SCRIPTS)
    for rest in "redis.call('get', 'secret')", f"redis.call('select', {OTHER}) redis.call('get', 'app:1')":
        assert client("EVAL", f"redis.call('set', 'app:1', 1) {rest}", 0).startswith(b"-NOPERM")
    assert client("EVAL", CALL, 0, "EXISTS", "app:1") == ZERO


def test_bulk_delete_script_needs_its_whole_range(cluster: Cluster) -> None:
    """This script of a cache library runs in Python, without calling commands."""
    default, client = cluster.default(), cluster.user(keys("write"), keys("read", prefix=""), SCRIPTS)
    assert default("MSET", "app:1", 1, "other", 1) == OK
    assert client("EVAL", DELETE_MATCHING, 0, "*").startswith(b"-NOPERM")
    assert client("EVAL", DELETE_MATCHING, 0, "app:*") == NULL
    assert default("KEYS", "*") == array([bulk(b"other")])


def test_builtin_script_is_checked_at_the_shard(cluster: Cluster) -> None:
    """Only the primary sees the commands that a forwarded script calls."""
    assert cluster.default(REMOTE)("SET", "app:1", "token") == OK
    for level, expected in ("read", b"-NOPERM"), ("write", ONE):
        client = cluster.user(keys(level, REMOTE), SCRIPTS, database=REMOTE)
        assert client("EVAL", RELEASE, 1, "app:1", "token").startswith(expected)


def test_lock_needs_a_grant_on_the_lock(cluster: Cluster) -> None:
    """A grant on the database is not enough, and a reader cannot release the lock with a script."""
    holder, reader = (cluster.user(f"{it} --locks {PLAIN}/lock:", SCRIPTS) for it in ("write", "read"))
    wait_until(lambda: holder("SET", "lock:a", "token", "NX", "PX", 600_000) in (OK, NULL), what="the lock")
    assert_refused(cluster.user(keys("write", prefix="")), "GET lock:a", "DEL lock:a", "PEERNODE FENCE x")
    assert reader("EVAL", RELEASE, 1, "lock:a", "token").startswith(b"-NOPERM")
    assert holder("EVAL", RELEASE, 1, "lock:a", "token") == ONE


def test_channels_and_notifications_need_separate_grants(cluster: Cluster) -> None:
    """A grant on all channels reveals no keys, and notifications need no grant on a channel."""
    space, event = f"__keyspace@{PLAIN}__:", f"__keyevent@{PLAIN}__:"
    talker, reader = cluster.user("write --topics redis/"), cluster.user(keys("read"))
    for client in talker, reader:
        for pattern in "*", "_*", "__key*__:*", "__keyspace@*__:app:*", f"{space}*", f"\\{event}*":
            assert_refused(client, f"PSUBSCRIBE {pattern}", f"PUBSUB CHANNELS {pattern}")
        assert_refused(client, f"SUBSCRIBE {event}set", f"PUBSUB NUMSUB {space}secret", "PUBSUB CHANNELS")
        assert_refused(client, f"PUBLISH {space}app:1 del", "CONFIG SET notify-keyspace-events KEA")
        assert_refused(client, "SPUBLISH news x", "SSUBSCRIBE news", "PUBSUB SHARDCHANNELS")
    on_channels = "PUBLISH news x", "PUBSUB NUMPAT", "PUBSUB CHANNELS n*", "SUBSCRIBE news", "PSUBSCRIBE n*"
    assert_refused(reader, *on_channels)
    assert set(codes(talker, *on_channels) + codes(reader, f"PSUBSCRIBE {space}app:*")) == {"ok"}
    codes(cluster.default(), "CONFIG SET notify-keyspace-events KEA", "SET secret 1", "SET app:1 1")
    assert split_array(reader.answer())[2] == bulk(f"{space}app:1".encode())


def test_broadcast_tracking_omits_unreadable_keys(cluster: Cluster) -> None:
    """That includes keys with a readable prefix in another database."""
    user = cluster.add(keys("read"))
    client, listener = cluster.log_in(user), cluster.log_in(user)
    redirect = f"CLIENT TRACKING ON BCAST REDIRECT {int(listener('CLIENT', 'ID')[1:])}"
    assert codes(listener, "SUBSCRIBE __redis__:invalidate") == ["ok"]
    assert codes(cluster.default(), redirect) == ["ERR"]
    assert codes(client, f"{redirect} PREFIX secret", redirect) == ["NOPERM", "ok"]
    codes(cluster.default(OTHER), "SET app:secret 1", f"SELECT {PLAIN}", "SET secret 1", "SET app:1 1")
    assert split_array(listener.answer())[2] == array([bulk(b"app:1")])


def test_connections_scripts_and_cursors_are_per_user(cluster: Cluster) -> None:
    """One user can neither see nor disturb those of another."""
    first, second = (cluster.user(keys("write"), SCRIPTS) for _ in range(2))
    assert second("CLIENT", "LIST").count(b" user=") == 1
    assert second("CLIENT", "KILL", "TYPE", "normal") == ZERO
    assert first("SCRIPT", "LOAD", "return 1") == bulk((sha := sha1(b"return 1").hexdigest()).encode())
    assert codes(second, f"EVALSHA {sha} 0", "SCRIPT FLUSH") == ["NOSCRIPT", "ok"]
    assert first.ask(("EVALSHA", sha, 0), ("MSET", "app:1", 1, "app:2", 2, "app:3", 3)) == [ONE, OK]
    cursor = split_array(first("SCAN", 0, "MATCH", "app:*", "COUNT", 1))[0].split()[1]
    assert [b"app:1" in it("SCAN", cursor, "MATCH", "app:*") for it in (first, second)] == [False, True]


def test_user_cannot_change_while_the_connection_is_in_use(cluster: Cluster) -> None:
    """Otherwise the new user would inherit what was checked for the previous one."""
    user = cluster.add()
    for request in "SUBSCRIBE news", "CLIENT TRACKING ON", "WATCH k":
        client = cluster.default()
        assert codes(client, "HELLO 3", request) == ["ok", "ok"]
        assert b"send RESET first" in client("AUTH", *user)
    client = cluster.default()
    assert client.ask(["MULTI"], ("AUTH", *user)) == [OK, QUEUED]
    assert b"send RESET first" in client("EXEC")


@pytest.mark.parametrize(
    "change",
    [
        "select(2, pairs(redis)).sha1hex = function() return 'changed' end",
        "select(2, pairs(_G)).redis = {sha1hex = function() return 'changed' end}",
    ],
)
def test_script_cannot_change_the_scripts_of_other_users(cluster: Cluster, change: str) -> None:
    """All users share one interpreter, so a replaced function would run with the rights of its next caller."""
    reply = cluster.user(SCRIPTS)("EVAL", change, 0)
    assert cluster.default()("EVAL", "return redis.sha1hex('')", 0) == bulk(sha1().hexdigest().encode())
    assert b"readonly table" in reply


def test_script_can_ask_whether_a_command_is_allowed(cluster: Cluster) -> None:
    """`redis.acl_check_cmd` applies the user's grants, and does not run the command."""
    user, check = cluster.user(SCRIPTS, keys("write")), "return redis.acl_check_cmd(unpack(ARGV))"
    expected = {"SET app:k v": ONE, "SET k v": NULL, "OBJECT ENCODING app:k": ONE, "COPY": NULL}
    assert {it: user("EVAL", check, 0, *it.split()) for it in expected} == expected
    assert cluster.default().ask(("EVAL", check, 0, "SET", "k", "v"), ["DBSIZE"]) == [ONE, ZERO]


@pytest.mark.parametrize("head", [b"POST / HTTP/1.1", b"PUT / HTTP/1.1\r\nHost: localhost"])
def test_body_of_an_http_request_is_not_run(cluster: Cluster, head: bytes) -> None:
    """Any web page can post text to a loopback port, and its lines would be valid inline commands."""
    with (
        socket.create_connection(("127.0.0.1", cluster.a.port)) as browser,
        browser.makefile("rb") as replies,
    ):
        browser.sendall(b"%b\r\n\r\nSELECT %d\r\nSET k v\r\nQUIT\r\n" % (head, PLAIN))
        replies.read()
    assert cluster.default()("GET", "k") == NULL
    await_log(cluster.a.daemon, "audit.denied", "cross_protocol")
