"""Tests of the environment variables of `peernode run`."""

import os
import shlex
from pathlib import Path

import click
import pytest

from peernode.cli import root
from peernode.cli.commands.run_and_init import run
from peernode.cli.formats.daemon_environment import OTHER_VARIABLES, typo_warnings
from peernode.net.address import split_address


@pytest.fixture(autouse=True)
def set_variables(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """A function that sets variables, named without their prefix. Inherited variables are removed."""

    def set_all(**values: str) -> None:
        for name, value in values.items():
            monkeypatch.setenv(f"PEERNODE_{name}", value)

    for name in [it for it in os.environ if it.startswith("PEERNODE_")]:
        monkeypatch.delenv(name)
    set_all(HOME=str(tmp_path))
    return set_all


def parsed(words: str = "") -> dict:
    return run.make_context("run", shlex.split(words)).params


def test_every_option_has_its_own_variable() -> None:
    """No option lacks a variable, or takes one that has another meaning."""
    names = [it.envvar.removeprefix("PEERNODE_") for it in run.params if not it.hidden]
    assert len({*names, *OTHER_VARIABLES}) == len(names) + len(OTHER_VARIABLES)


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("HTTP", "0.0.0.0:80", "--http 0.0.0.0:80"),
        ("HTTP", "True", "--http"),
        ("REDIS", "1", "--redis"),
        ("REDIS", "6390\r", "--redis 6390"),
        ("REDIS", "off", ""),
        ("TAG", "a=1, b=2\nc=#3,", "--tag a=1 --tag b=2 --tag c=#3"),
        ("TAG", '"a=1,b=2"', "--tag a=1 --tag b=2"),
        ("TAG", 'a="x, y" b=2', "--tag 'a=x, y' --tag b=2"),
        ("SEED", "a:1;b:2 [::1]:3", "--seed a:1 --seed b:2 --seed [::1]:3"),
        ("REDIS_DB", "0=default,1=b", "--redis-db 0=default --redis-db 1=b"),
        ("REDIS_LOCKS", r"lock:*,a\*", r"--redis-locks lock:* --redis-locks 'a\*'"),
        ("NO_VOTER", "yes\r", "--no-voter"),
        ("WITNESS", "false", ""),
        ("NAME", "no", "--name no"),
        ("DATA_DIR", "'/my data'", "--data-dir '/my data'"),
        ("RUN_SOCKET", "/s", "--socket /s"),
        ("SOCKET", "/s", ""),
        ("JSON", "true", "--json"),
        ("OUTPUT", "jsonl", "-o jsonl"),
    ],
)
def test_a_variable_is_equivalent_to_its_option(set_variables, name: str, value: str, words: str) -> None:
    """Values, lists, flags and optional values mean the same as on the command line."""
    expected = parsed(words)
    set_variables(**{name: value})
    assert parsed() == expected


@pytest.mark.parametrize("empty", ["", " \r", '""'])
def test_an_empty_variable_is_unset(set_variables, empty: str) -> None:
    """Templates leave variables empty, which selects the defaults."""
    expected = parsed()
    set_variables(**{it.envvar.removeprefix("PEERNODE_"): empty for it in run.params if it.envvar})
    assert parsed() == expected


def test_precedence(set_variables, tmp_path: Path) -> None:
    """A variable can turn off a setting of the file, and yields to an option before or after the command."""
    (file := tmp_path / "node.toml").write_text("http = true\nwitness = true\nredis = 1234")
    set_variables(CONFIG=str(file), HTTP="false", WITNESS="0", CLUSTER="variable", TAG="a=1")
    parent = root.root.make_context("peernode", ["--cluster", "option", "run"])
    options = run.make_context("run", ["--tag", "b=2"], parent).params
    expected = {"http": None, "witness": False, "redis": "1234", "cluster": "option", "tags": {"b": "2"}}
    assert {name: options[name] for name in expected} == expected


@pytest.mark.parametrize("setting", ["WITNESS=maybe", "TAG=zone", "TAG=a=it's", "LOG_LEVEL=loud", "OUTPUT=x"])
def test_an_error_names_the_variable(set_variables, setting: str) -> None:
    """The user did not type the option, so the error says where its value came from."""
    name, _, value = setting.partition("=")
    set_variables(**{name: value})
    with pytest.raises(click.BadParameter) as raised:
        parsed()
    assert f"PEERNODE_{name} " in raised.value.format_message()


@pytest.mark.parametrize(
    "pair",
    [
        "SEEDS SEED",
        "HTPP HTTP",
        "DATADIR DATA_DIR",
        "HOEM HOME",
        "http HTTP",
        "PORT LISTEN",
        "HTTP_TOKEN HTTP_TOKEN_FILE",
    ],
)
def test_a_typo_is_reported(set_variables, pair: str) -> None:
    """The warning suggests the intended variable, and does not reveal the value."""
    typo, intended = pair.split()
    set_variables(**{typo: "hunter2"})
    (warning,) = typo_warnings(run)
    assert warning.endswith(f"PEERNODE_{typo} is unknown and ignored; did you mean PEERNODE_{intended}?")
    assert "hunter2" not in warning


@pytest.mark.parametrize("service", ["", "HTTP_", "REDIS_", "REDIS_CLUSTER_"])
def test_unrelated_variables_are_ignored(set_variables, service: str) -> None:
    """The variables of a Kubernetes Service and those for clients cause no warning and set no option."""
    expected = parsed()
    links = {"SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "80", "SERVICE_PORT_HTTP": "80"}
    links |= {"PORT": "tcp://10.0.0.1:80", "PORT_80_TCP": "tcp://10.0.0.1:80", "PORT_80_TCP_PORT": "80"}
    set_variables(**{service + name: value for name, value in links.items()})
    set_variables(NODE="a", VERSION="3", IMAGE="x", MEMBER_NAME="a", EVENT_TOPIC="t", LOCK="l")
    assert (list(typo_warnings(run)), parsed()) == ([], expected)


def test_init_and_service_agree_with_run(set_variables, tmp_path: Path, capsys) -> None:
    """`init` creates the directory that `run` will use, and a unit keeps all variables except the ticket."""
    set_variables(NAME="a", CLUSTER="shop", TICKET="hunter2")
    assert root.run(["init"]) == 0
    assert capsys.readouterr().out == f"{tmp_path}/shop/a\n"
    assert root.run(["service", "run"]) == 0
    unit = capsys.readouterr().out
    assert "PEERNODE_CLUSTER=shop" in unit and "hunter2" not in unit


def test_an_interface_name_keeps_its_case() -> None:
    """Host names and IPv6 addresses are case-insensitive, but interface names are not."""
    assert split_address("TCP://[FE80::1%enP1s0]:7766") == ("fe80::1%enP1s0", 7766)
