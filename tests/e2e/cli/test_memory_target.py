"""Tests of `run --memory`: the option, the memory of real daemons, and what users see."""

import json
from pathlib import Path

import click
import pytest

from peernode.cli.commands.run_and_init import run
from peernode.memory_budget import budget_for, default_target
from peernode.sandbox.launcher import free_port
from peernode.system.memory import cgroup_limit_bytes, machine_bytes

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.journal import KEEPS_JOURNAL, journal_bytes
from ..harness.patched_daemon import patched
from ..http.http_client import HttpClient
from ..redis.resp import RespClient

MIB = 1 << 20
SMALL = ("--memory", "96MiB")
GROWTH_BYTES_MAX = (96 - 64) * MIB
"""What the target leaves to a daemon beyond its idle size, which depends on the build of Python."""
VALUE = bytes(40_000)


def parsed(*words: str) -> int | None:
    return run.make_context("run", list(words)).params["memory_bytes"]


def status(daemon: Daemon) -> dict:
    with daemon.connect() as client:
        return client.status()


def test_sources_of_the_option(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command line overrides the environment, which overrides the file. The units of other tools work."""
    assert parsed() is None
    (file := tmp_path / "node.toml").write_text('memory = "1.5 GiB"\n')
    assert parsed("--config", str(file)) == 1536 * MIB
    monkeypatch.setenv("PEERNODE_MEMORY", "128Mi\r")
    assert parsed("--config", str(file)) == 128 * MIB
    sizes = [parsed("--memory", it) for it in ("80m", "100MB", "1G", "134217728")]
    assert sizes == [80 * MIB, 100_000_000, 1024 * MIB, 128 * MIB]


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        ("64MiB", "64.0 MiB is too little.*use at least 80MiB"),
        ("96", "96 bytes is too little"),
        ("0", "use at least 80MiB"),
        ("50%", "use a value such as"),
        ("-1", "use a value such as"),
        ("99999999999T", "use a size such as"),
    ],
)
def test_invalid_sizes(value: str, remedy: str) -> None:
    """An error says what is allowed."""
    with pytest.raises(click.BadParameter, match=remedy):
        parsed("--memory", value)


@pytest.mark.long
def test_nodes_stay_within_the_target(daemons: Daemons) -> None:
    """More data than the target leaves room for passes through a writer, a receiver, a joiner and a restart."""
    a = daemons("a").start(*SMALL)
    b = daemons("b").start(*SMALL, "--seed", a.address)
    bytes_max, keys = status(a)["memory_bytes"] + GROWTH_BYTES_MAX, [b"%d" % it for it in range(1000)]
    with a.connect() as client:
        client.put_many((key, VALUE) for key in keys)
        assert all(client.get(key).value == VALUE for key in keys)
    c = daemons("c").start(*SMALL, "--seed", a.address)
    for node in (a, b, c):
        wait_until(lambda it=node: status(it)["keys"] == len(keys))
        assert status(node)["memory_bytes"] < bytes_max, node.name
    a.kill()
    assert status(a.start(*SMALL))["memory_bytes"] < bytes_max


def test_a_large_journal_is_replayed_under_a_small_target(daemons: Daemons) -> None:
    """The target limits new segments only, and the memory of the replay is released."""
    a = daemons("a").start("--memory", "1GiB", prefix=patched(KEEPS_JOURNAL))
    idle_bytes = status(a)["memory_bytes"]
    with a.connect() as client:
        client.put_many((b"%d" % it, VALUE) for it in range(600))
        digest = client.status()["digest"]
    a.kill()
    assert len(journal_bytes(a)) > 10 * budget_for(96 * MIB).journal_segment_bytes
    after = status(a.start(*SMALL))
    assert (after["keys"], after["digest"]) == (600, digest)
    assert after["memory_bytes"] < idle_bytes + GROWTH_BYTES_MAX / 2


def test_the_target_is_shown_and_an_excess_is_reported(daemons: Daemons) -> None:
    """The TTL cache keeps its size under a small target. `doctor` then warns, but the node stays healthy."""
    port = free_port([])
    web = HttpClient(daemons("a")).start(*SMALL, "--redis", f"127.0.0.1:{port}")
    assert " MiB, target 96 MiB\n" in daemons.command("status").stdout
    assert b"\npeernode_memory_target_bytes 1.00663296e+08\n" in web.get("/metrics").body
    with RespClient(port) as redis:
        assert b"\nmaxmemory:%d\r" % (96 * MIB) in redis("INFO", "memory")

    with web.daemon.connect() as client:
        for number in range(300):
            client.call("cache.put", key=b"%d" % number, value=bytes(200_000))
        assert client.call("cache.get", key=b"0")["value"]
        assert client.health()["healthy"]
    findings = json.loads(daemons.command("doctor", "--json").stdout)["findings"]
    assert [it["level"] for it in findings if it["check"] == "memory"] == ["warning"]


def test_the_default_follows_the_machine(daemons: Daemons) -> None:
    """A daemon without the option reads the limits that apply to it."""
    expected = default_target(machine_bytes(), cgroup_limit_bytes())
    assert status(daemons("a").start())["memory_target_bytes"] == expected
