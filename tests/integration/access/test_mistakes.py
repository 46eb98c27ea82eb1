"""A mistake in a login, a grant or a file name is reported. It gives no additional rights, and prints no secret."""

import os
import shlex
import stat
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import anyio
import pytest

import peernode
from peernode.cli.root import run
from peernode.client import NotAllowed, PeernodeError
from peernode.frontends.redis.resp.encoder import OK
from peernode.runtime.data_dir import DataDir, DataDirError
from tests.integration.net.certificates import SERVER, install

from ...e2e.access.redis_errors import codes
from ...e2e.access.users import add_user
from ...e2e.harness.daemons import daemons_in
from ...e2e.http.http_client import HttpClient
from ...e2e.redis.resp import RespClient
from ...e2e.redis.servers import free_port
from ...waiting import DEADLINE_S

NUMBERS = count()
PEM = SERVER.key_pem.decode()
SECRET_OPTIONS = {
    "tls-key": "tls-cert = 'tls.crt'",
    "redis-password-file": "redis = '127.0.0.1:0'",
    "http-token-file": "",
    "secret-file": "",
}
"""The options of `run` that name a file with a secret, each with the other settings that it requires."""


@pytest.fixture(scope="module")
def web(tmp_path_factory):
    with daemons_in(tmp_path_factory.mktemp("mistakes")) as daemons:
        web = HttpClient(daemons("a"))
        web.redis_port = free_port()
        yield web.start("--redis", str(web.redis_port))


@pytest.fixture
def owner(web):
    with web.daemon.connect() as client:
        yield client


@pytest.fixture
def redis(web):
    with RespClient(web.redis_port) as client:
        yield client


@pytest.fixture
def new_password(owner):
    """Return a function that adds a user with some grants, and returns its password."""
    return lambda *grants: add_user(owner, f"user{next(NUMBERS)}", *grants)


@pytest.fixture
def cli(web, capfd, monkeypatch, tmp_path):
    """Return a function that runs a command in an empty directory, checks its exit code, and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PEERNODE_HOME", str(web.daemon.home))

    def command(line, code=0, **variables):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            exit_code, output = run(shlex.split(line)), capfd.readouterr()
        assert exit_code == code, output
        return output.out + output.err

    return command


# Reserved topics


@pytest.mark.parametrize(
    "channel", ["__keyspace@0__:k", "__keyevent@0__:del", "%5F_keyspace%400__:k", "__keyevent@99__:del"]
)
def test_topic_grant_forges_no_keyspace_notification(web, owner, redis, new_password, channel):
    """No frontend lets a user announce changes of keys that the user cannot change."""
    password, topic = new_password("write --topics ''", "write --scripts"), f"redis/{channel}"
    owner.call("event.publish", topic=topic, data="set")
    owner.call("auth.login", password=password)
    for method in "event.publish", "event.request":
        with pytest.raises(NotAllowed, match="write --all-keyspaces"):
            owner.call(method, topic=topic, data="set")
    body = f'{{"topic": "{topic}", "data": "set"}}'
    assert web.ask("POST", "/v1/rpc/event.publish", body, authorization=f"Bearer {password}").status == 403
    owner.call("event.publish", topic="redis/news", data="set")
    if "%" not in channel:  # Redis channels are not percent-decoded
        script = f"EVAL return(redis.call('publish','{channel}','set')) 0"
        assert codes(redis, f"AUTH {password}", f"PUBLISH {channel} set", script) == [
            "ok",
            "NOPERM",
            "NOPERM",
        ]


@pytest.mark.parametrize("pattern", ["*", "bridges.*", "bridges.?eep.status"])
def test_wildcard_responder_does_not_answer_for_bridges(owner, new_password, pattern):
    """A request for the bridges does not even reach it."""
    with (
        peernode.connect_sync(socket=owner.path, password=new_password("write --topics ''")) as user,
        user.subscribe(pattern, answers=True) as requests,
        ThreadPoolExecutor() as pool,
    ):
        topics = "bridges.files.0", "bridges.keep.status", "bridges.deep.status"
        pool.submit(
            owner.call_many, [("event.request", {"topic": it, "timeout_ms": 30_000}) for it in topics]
        )
        requests.reply(first := requests.hear(DEADLINE_S))
        assert first.topic == topics[-1]


@pytest.mark.parametrize(
    ("method", "params"),
    [
        ("event.publish", {"topic": "peernode-redis-subscribers", "data": ""}),
        ("event.request", {"topic": "peernode-redis-subscribers", "timeout_ms": 1}),
        ("event.subscribe", {"pattern": "peernode-access", "answers": True}),
        ("event.subscribe", {"pattern": "peernode-r*", "answers": True}),
    ],
)
def test_clients_do_not_speak_for_daemons(owner, method, params):
    """Even without a login, a client cannot confirm a revocation, or forge a report or a subscriber count."""
    with pytest.raises(NotAllowed, match="among themselves"):
        owner.call(method, **params)


# Logins


@pytest.mark.parametrize("login", ["AUTH app WRONG", "HELLO 3 AUTH app WRONG", f"AUTH 'pnp1{'a' * 52}'"])
def test_refused_redis_user_does_not_become_default(redis, login):
    """On a port without a password, the commands after a refused login are refused, too."""
    assert codes(redis, login, "SET k 1", "GET k", "RESET", "GET k") == [
        "WRONGPASS",
        "NOAUTH",
        "NOAUTH",
        "ok",
        "ok",
    ]


def test_needless_shared_password_is_harmless(redis):
    """Clients such as ioredis only warn of this error, and continue."""
    assert codes(redis, "AUTH x", "GET k", "HELLO 3 AUTH default x", "GET k") == ["ERR", "ok", "ok", "ok"]


@pytest.mark.parametrize("params", [{"password": "WRONG"}, {"user": "app", "password": "x"}, {}])
def test_refused_socket_login_does_not_become_owner(owner, params):
    """That includes a login with invalid parameters."""
    refused, listed = owner.call_many([("auth.login", params), ("user.list", {})])
    assert isinstance(refused, PeernodeError) and isinstance(listed, NotAllowed)


@pytest.mark.parametrize("name", ["PEERNODE_PASSWORD", "peernode_password_file", "PEERNODE_PASSWORDFILE"])
def test_wrong_variable_does_not_give_the_owners_rights(owner, cli, new_password, monkeypatch, name):
    """Commands, units and both clients refuse it, unless the login is chosen explicitly."""
    monkeypatch.setenv(name, password := new_password())
    for line in "whoami", "user list", "subscribe --timeout 1s news", "service watch":
        output = cli(line, 2)
        assert name in output and password not in output

    async def connect():
        async with peernode.connect(socket=owner.path):
            pass

    for attempt in (lambda: anyio.run(connect)), (lambda: peernode.connect_sync(socket=owner.path)):
        with pytest.raises(PeernodeError, match="only with PEERNODE_PASSWORD_FILE"):
            attempt()
    peernode.connect_sync(socket=owner.path, password=False).close()


# File names


@pytest.mark.parametrize("form", ['"{}"', "{}\r", "'{}'\r"])
def test_variables_may_have_quotes_and_carriage_returns(web, owner, cli, new_password, tmp_path, form):
    """The variables of clients are read like those of `run`. One that only looks empty is not ignored."""
    (tmp_path / "password").write_text(new_password())
    assert "user" in cli("whoami", PEERNODE_HOME=form.format(web.daemon.home), PEERNODE_NODE=form.format("a"))
    assert "user" in cli("whoami", PEERNODE_SOCKET=form.format(owner.path))
    assert "default" not in cli("whoami", PEERNODE_PASSWORD_FILE=form.format("password"))
    cli("whoami", 2, PEERNODE_PASSWORD_FILE=form.format(""))


@pytest.mark.parametrize(("name", "cause"), [("'\"/a/b\"'", "quotes"), ("'b\r'", "carriage return")])
def test_mangled_file_argument_names_its_cause(cli, tmp_path, name, cause):
    """Nothing is created under the mangled name."""
    commands = (
        "restore",
        "backup",
        "kv import",
        "kv export",
        "get k --socket",
        "run --config",
        "revoke b --key",
    )
    for command in *commands, "user password app --from-file", "init --data-dir", "files verify":
        assert cause in cli(f"{command} {name}", 2)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "secret", [PEM, b64encode(PEM.encode()).decode(), "hunter2", "hunter2/more+base64="], ids=len
)
def test_commands_print_no_secret_in_place_of_its_path(cli, secret):
    """It appears neither in an error nor in the unit that `service` prints."""
    variables = [f"PEERNODE_{it.replace('-', '_').upper()}" for it in SECRET_OPTIONS]
    outputs = [cli("service run", 2, **{it: secret}) for it in variables]
    outputs += [cli(it, 2, PEERNODE_PASSWORD_FILE=secret) for it in ("whoami", "service watch")]
    for command in "revoke b --key", "secret create new --key", "user password app --from-file":
        outputs += [cli(f"{command}={shlex.quote(secret)}", 2)]
    telltale = secret[40:70] or "hunter2"
    assert not [it for it in outputs if telltale in it]


@pytest.mark.parametrize("option", SECRET_OPTIONS)
def test_daemon_prints_no_secret_in_place_of_its_path(daemons, tmp_path, option):
    """A password looks like any file name, and the configuration file even gives it a directory that exists."""
    install(tmp_path)
    (config := tmp_path / "run.toml").write_text(f"{option} = 'hunter2'\n{SECRET_OPTIONS[option]}")
    daemon = daemons("a")
    daemon.launch("--config", str(config), "--http", "127.0.0.1:0")
    assert daemon.wait() == 2
    log = daemon.log.read_text()
    assert "No such file" in log and f"{tmp_path}/..." in log and "hunter2" not in log


def test_careless_secret_files_get_warnings(daemons, tmp_path):
    """The node starts, and names each file that all users can read or that begins with a comment."""
    cert, key = install(tmp_path)
    key.chmod(0o644)
    for name, mode in ("password", 0o600), ("token", 0o644):
        (tmp_path / name).write_text("\ufeff# Ansible managed\r\nsesame\r\n")
        (tmp_path / name).chmod(mode)
    ports = f"--redis 127.0.0.1:0 --http 127.0.0.1:0 --tls-cert {cert} --tls-key {key}"
    files = f"--redis-password-file {tmp_path}/password --http-token-file {tmp_path}/token"
    log = daemons("a").start(*f"{ports} {files}".split()).log.read_text()
    assert f"{key} is readable by all" in log and "token is readable by all" in log
    assert "password looks like a comment" in log and "token looks like a comment" in log
    assert "password is readable" not in log and "Ansible" not in log


def test_exports_are_private(owner, cli, tmp_path):
    """The umask opens neither the files nor the directories."""
    owner.put("sessions/1", "secret")
    previous = os.umask(0)
    try:
        for line in "kv export all.jsonl", "kv export directory", "backup backup.jsonl":
            cli(line)
    finally:
        os.umask(previous)
    assert {stat.S_IMODE(it.stat().st_mode) for it in tmp_path.rglob("*")} == {0o600, 0o700}


# Grants


def test_user_is_added_with_grants(owner, cli):
    """Repeating the command adds only the grants that are missing."""
    assert "added the user till\n" in cli("user add till --read a --read b --read-topics shop.")
    output = cli("user add till --read a --write c")
    assert "already: read --keyspace a\n" in output and "to till: write --keyspace c\n" in output
    (user,) = owner.call("user.list", name="till")
    expected = {"read --keyspace a", "read --keyspace b", "read --topics shop.", "write --keyspace c"}
    assert {it["text"] for it in user["grants"]} == expected


def test_grant_is_printed(owner, cli):
    """An unset variable in --prefix is noticed."""
    owner.call("user.add", name="shop")
    assert "shop: read --keyspace a --prefix b/\n" in cli("user grant shop read --keyspace a --prefix b/")
    output = cli("user grant shop write --keyspace a --prefix ''")
    assert "shop: write --keyspace a\n" in output and "covers the whole keyspace" in output


@pytest.mark.parametrize(
    ("command", "grant"),
    [
        ("GET session:7f3a:cart", "read --keyspace redis --prefix session:"),
        ("GET :1:7f3a", "read --keyspace redis --prefix :1:"),
        ("GET 7f3a", "read --keyspace redis --prefix PREFIX"),
        ("DBSIZE", "read --keyspace redis"),
        ("PUBLISH room/7f3a x", "write --topics redis/room/"),
        ("PUBLISH 7f3a x", "write --topics redis/PREFIX"),
        (
            "EVAL redis.call('get',KEYS[1]);redis.call('DEL',KEYS[1]) 1 a:7f3a",
            "write --keyspace redis --prefix a:",
        ),
        ("EVAL redis.call(ARGV[1],KEYS[1]) 1 a:7f3a del", "write --keyspace redis --prefix a:"),
        (f"EVALSHA {'0' * 40} 1 a:7f3a", "write --keyspace redis --prefix a:"),
        ("EVAL redis.call('get',KEYS[1]) 1 a:7f3a", "read --keyspace redis --prefix a:"),
    ],
)
def test_hint_suggests_a_usable_grant(redis, new_password, command, grant):
    """It names a prefix instead of a key, and the level that a script uses."""
    assert redis("AUTH", new_password("write --scripts")) == OK
    refusal = redis(*command.split()).decode()
    assert refusal.endswith(f" {grant})\r\n") and "7f3a" not in refusal


def test_hint_of_register_covers_one_service(owner, cli, tmp_path):
    """With the grant that a refusal suggests, a user can register that service and no other."""
    (tmp_path / "password").write_text(add_user(owner, "till"))
    login = {"PEERNODE_PASSWORD_FILE": "password"}
    refusal = cli("register --service shop --port 80 -- true", 7, **login)
    cli(refusal.partition("hint: peernode ")[2])
    cli("register --service shop --port 80 -- true", **login)
    cli("register --service bank --port 80 -- true", 7, **login)


def test_a_shared_directory_is_not_to_be_made_private(tmp_path):
    """For a data directory such as /srv, the remedy is a subdirectory, because chmod would lock other users out."""
    (tmp_path / "www").mkdir()
    tmp_path.chmod(0o755)
    with pytest.raises(DataDirError, match="fix it with: a new subdirectory of"):
        DataDir(tmp_path)
