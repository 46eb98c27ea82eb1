"""Tests of `run --network` and `--dead-after`: the options, what users see, and the defaults that follow them."""

from pathlib import Path

import click
import pytest

from peernode.cli.commands.run_and_init import run

from ..harness.daemons import Daemons
from ..harness.ordering import await_keyspaces


def parsed(*words: str) -> tuple[str, int | None]:
    params = run.make_context("run", list(words)).params
    return params["network"], params["dead_after_ms"]


def test_sources_of_the_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command line overrides the environment, which overrides the file. Case and units are free."""
    assert parsed() == ("lan", None)
    (file := tmp_path / "node.toml").write_text('network = "Metered"\ndead_after = 90\n')
    assert parsed("--config", str(file)) == ("metered", 90_000)
    monkeypatch.setenv("PEERNODE_NETWORK", "WAN\r")
    monkeypatch.setenv("PEERNODE_DEAD_AFTER", "1.5 min")
    assert parsed("--config", str(file), "--dead-after", "24H") == ("wan", 86_400_000)
    assert parsed("--network", "lan") == ("lan", 90_000)


@pytest.mark.parametrize(
    ("option", "value", "remedy"),
    [
        ("--network", "lte", "use lan, wan"),
        ("--dead-after", "0", "use 2s to 24h"),
        ("--dead-after", "25h", "use 2s to 24h"),
        ("--dead-after", "never", "use a value such as"),
    ],
)
def test_invalid_options(option: str, value: str, remedy: str) -> None:
    """An error says what is allowed."""
    with pytest.raises(click.BadParameter, match=remedy):
        parsed(option, value)


def test_profile_is_shown_and_sets_the_default_lease(daemons: Daemons) -> None:
    """Members see each other's profiles. Leases follow the holder's and the voters', and the voter is not metered."""
    a = daemons("a").start("--network", "metered")
    b = daemons("b").start("--seed", a.address, "--dead-after", "20s")
    c = daemons("c").start("--seed", a.address, "--no-voter")
    daemons.await_links()
    with a.connect() as on_a, b.connect() as on_b, c.connect() as on_c:
        profiles = {it["name"]: (it["network"], it["dead_after_ms"]) for it in on_c.members()}
        assert profiles == {"a": ("metered", 120_000), "b": ("lan", 20_000), "c": ("lan", 0)}
        assert on_a.acquire("a", wait=60).ttl_s == 250
        assert [it["name"] for it in on_a.keyspace("locks")["voters"]] == ["b"]
        await_keyspaces((b, c), "locks")
        assert on_b.acquire("b", wait=60).ttl_s == on_c.acquire("c", wait=60).ttl_s == 50
        assert on_a.acquire("explicit", ttl=3, wait=60).ttl_s == 3
    assert "metered, dead after 120 s; " in daemons.command("members", "--node", "c").stdout
    assert "metered, dead after 120 s" in daemons.command("status", "--node", "a").stdout
