"""Tests of access control and option validation for a node's Redis port."""

from pathlib import Path

import pytest

from ..harness.daemons import Daemons
from .resp import RespClient, encode
from .servers import free_port

OK = b"+OK\r\n"


@pytest.mark.fast
def test_configured_password_is_required(daemons: Daemons, tmp_path: Path) -> None:
    """An unauthenticated client can only authenticate, and can only send small requests."""
    port, secret = free_port(), tmp_path / "password"
    secret.write_text("open sesame\n")
    daemons("a").start("--redis", str(port), "--redis-password-file", str(secret))
    with RespClient(port) as redis:
        assert redis("GET", "k") == b"-NOAUTH Authentication required.\r\n"
        assert redis("AUTH", "wrong")[:10] == b"-WRONGPASS"
        assert redis.ask(("AUTH", "default", "open sesame"), ("GET", "k")) == [OK, b"$-1\r\n"]
        assert [it[:8].rstrip(b" ") for it in redis.ask(("RESET",), ("GET", "k"))] == [
            b"+RESET\r\n",
            b"-NOAUTH",
        ]
    with RespClient(port) as redis:
        redis.sock.sendall(encode(["MGET", *"abcdefghij"]))
        assert redis.answer() == b"-ERR Protocol error: unauthenticated multibulk length\r\n"


def test_without_a_password_only_this_machine_is_served(daemons: Daemons) -> None:
    """Listening on a non-loopback address without a password fails, and the error names the missing option."""
    done = daemons.command("run", "--name", "a", "--redis", f"0.0.0.0:{free_port()}")
    assert (done.returncode, "add --redis-password-file" in done.stderr) == (2, True)


def test_port_in_use_is_reported(daemons: Daemons, port: int) -> None:
    """If the Redis port is in use, the daemon exits with an error that names the address."""
    done = daemons.command("run", "--name", "b", "--redis", f"127.0.0.1:{port}")
    assert (done.returncode, f"cannot listen on 127.0.0.1:{port}" in done.stderr) == (1, True)


@pytest.mark.fast
def test_the_default_keyspace_is_never_emptied(daemons: Daemons) -> None:
    """With --redis-db 0=default, clients can read the default keyspace but cannot flush it.

    A web framework's `cache.clear()` therefore does no harm.
    """
    port = free_port()
    daemons("a").start("--redis", str(port), "--redis-db", "0=default")
    daemons.command("set", "config", "kept")
    with RespClient(port) as redis:
        assert [
            it[:10] if it[:1] == b"$" else it[:4] for it in redis.ask(("GET", "config"), ("FLUSHDB",))
        ] == [b"$4\r\nkept\r\n", b"-ERR"]
        assert redis("FLUSHALL")[:4] == b"-ERR"
        assert redis("GET", "config") == b"$4\r\nkept\r\n"


@pytest.mark.parametrize("value", ["16=x", "0", "x=y", "0="])
def test_invalid_database_mapping_is_rejected(daemons: Daemons, value: str) -> None:
    """A --redis-db value other than a valid NUMBER=KEYSPACE is a usage error."""
    assert daemons.command("run", "--redis", "--redis-db", value).returncode == 2
