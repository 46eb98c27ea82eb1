"""Tests of `run --config` and of the systemd unit that `service` prints."""

import codecs
import configparser
import re
import subprocess
from pathlib import Path

import click
import pytest

from peernode.cli.commands.run_and_init import run

from ...waiting import wait_until
from ..harness.daemons import Daemons
from .unit_commands import words_of

SAMPLE_CONFIG = """\
# The node of the café
name = "Till"
seeds = [
    "10.0.0.1:7755",  # the office
    "10.0.0.2",
]
data_dir = "data"
http = true
redis = 6380
no-voter = true

[tags]
place = "café"
floor = 2
"""
ENCODINGS = {
    "plain": SAMPLE_CONFIG.encode(),
    "by Notepad": codecs.BOM_UTF8 + SAMPLE_CONFIG.replace("\n", "\r\n").rstrip().encode(),
    "with other line ends": SAMPLE_CONFIG.replace("\n", "\r").encode(),
}


def parsed(file: Path, *words: str) -> dict:
    return run.make_context("run", ["--config", str(file), *words]).params


@pytest.mark.parametrize("saved", ENCODINGS)
def test_config_file_is_equivalent_to_options(saved: str, tmp_path: Path) -> None:
    """A config file as editors save it is equivalent to the same options. Paths are relative to the file."""
    (file := tmp_path / "node.toml").write_bytes(ENCODINGS[saved])
    words = "--name till --seed 10.0.0.1:7755,10.0.0.2 --http --redis 6380 --no-voter --tag place=café --tag floor=2"
    assert (
        parsed(file) == run.make_context("run", [*words.split(), "--data-dir", str(tmp_path / "data")]).params
    )


@pytest.mark.fast
def test_options_and_environment_override_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Options and environment variables override the config file, whose other settings still apply."""
    (file := tmp_path / "node.toml").write_text(SAMPLE_CONFIG)
    monkeypatch.setenv("PEERNODE_SEED", "other:1")
    options = parsed(file, "--name", "b")
    assert (options["name"], options["seeds"], options["no_voter"]) == ("b", ("other:1",), True)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("lines", "told"),
    [
        ("listen = 10.0.0.1:7755", "(at line 5, column"),
        ("listen = “10.0.0.1”", "(at line 5, column"),
        ('redis-locks = ["a",\n', "invalid TOML"),
        ('lisen = "a"', "there is no setting 'lisen'; did you mean listen?"),
        ('\n[server]\nlisten = "a"', "there is no setting 'server'"),
        ('log_level = "loud"', "log_level: 'loud' is not one of"),
        ('no_voter = "no"', "no_voter: expected true or false"),
        ('listen = ["a", "b"]', "listen: expected one quoted string"),
        ('tag = [\n"zone",\n]', "tag: 'zone': expected KEY=VALUE"),
        ('seeds = "b"', "seeds is already set"),
        ('config = "other.toml"', "there is no setting 'config'"),
    ],
)
def test_each_error_names_its_setting(lines: str, told: str, tmp_path: Path) -> None:
    """A config error names the file, and the setting or the line that is not TOML."""
    (file := tmp_path / "node.toml").write_text(f'# listen = "x"\nseed = [\n"a",\n]\n{lines}\n')
    with pytest.raises(click.UsageError, match=f"{re.escape(str(file))}: .*{re.escape(told)}"):
        parsed(file)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("content", "told"),
    [
        (SAMPLE_CONFIG.encode("utf-16"), "save it as UTF-8, .* iconv -f UTF-16 "),
        (SAMPLE_CONFIG.encode("cp1252"), "save it as UTF-8, .* iconv -f CP1252 "),
        (b"#" * 70_000, "more than 64 KiB"),
        (b"a = " + b"[" * 10_000, "invalid TOML"),
    ],
    ids=["utf-16", "cp1252", "large", "nested"],
)
def test_unreadable_file_is_refused(content: bytes, told: str, tmp_path: Path) -> None:
    """A file in another encoding, or one that exceeds a limit, is refused with the cause."""
    (file := tmp_path / "node.toml").write_bytes(content)
    with pytest.raises(click.UsageError, match=told):
        parsed(file)


@pytest.mark.parametrize("line", ['listen = "a:99999"', 'name = "a b"', 'http_token_file = "nosuch"'])
def test_daemon_side_errors_name_the_setting(line: str, daemons: Daemons) -> None:
    """An invalid setting that only the daemon can detect is also reported with its file and name."""
    listen = "" if line.startswith("listen") else 'listen = "127.0.0.1:0"'
    (file := daemons.home / "node.toml").write_text(f'http = "127.0.0.1:0"\n{line}\n{listen}')
    done = daemons.command("run", "--config", str(file))
    assert (done.returncode, f"error: {file}, setting {line.split()[0]}: " in done.stderr) == (2, True), (
        done.stderr
    )


def test_the_unit_runs_this_node(daemons: Daemons) -> None:
    """The printed unit starts the node with only its own variables, and preserves special characters."""
    tag = 'note=100% "$HOME" \\ é'
    done = daemons.command("service", "run", "--name", "a", "--listen", "127.0.0.1:0", "--tag", tag)
    (unit := configparser.ConfigParser(interpolation=None)).read_string(done.stdout)
    service = unit["Service"]
    assert (service["Type"], service["RestartPreventExitStatus"]) == ("notify", "2 7")
    variables = dict(word.split("=", 1) for word in words_of(service["Environment"]))
    a = daemons("a")
    with a.out.open("w") as out, a.log.open("w") as log:
        a.process = subprocess.Popen(words_of(service["ExecStart"]), stdout=out, stderr=log, env=variables)
    with a.await_ready().connect() as node:
        wait_until(lambda: node.tags() == dict([tag.split("=", 1)]))


def test_service_rejects_invalid_commands_and_secrets(daemons: Daemons) -> None:
    """`service` rejects invalid options, tickets and one-shot commands, and preserves a command after `--`."""
    for words in ("run --lisen a", "run --ticket pn1abc", "get k"):
        done = daemons.command("service", *words.split())
        assert (done.returncode, done.stdout) == (2, ""), words
    unit = daemons.command("service", "watch", "sites/", "--", "nginx", "-s", "reload").stdout
    assert ("peernode watch sites/ -- nginx -s reload\n" in unit, "After=peernode.service" in unit) == (
        True,
        True,
    )
