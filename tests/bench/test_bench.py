"""Tests that the benchmarks run, count responses correctly, and compare samples of the same round."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import repeat
from pathlib import Path

import pytest

from . import application_mix
from .__main__ import MEASURES
from .driver import BadResponse, Connection
from .interfaces.__main__ import CASES, measure
from .interfaces.lab import Lab
from .measurements import Bench, interleaved
from .protocols import MessagePackRpc, Request, RequestEncoder, Resp, key_of, value_of
from .results import Table, TooManyBrokenRounds
from .servers import ROOT, Peernode, kinds

RPC = MessagePackRpc()


@pytest.mark.long
@pytest.mark.parametrize("name", MEASURES)
def test_every_measure_runs(name: str, tmp_path: Path) -> None:
    """Each benchmark fills every cell of its tables for every installed server."""
    bench = Bench(kinds(None), tmp_path, 1, seconds=0.01, idle_seconds=0.5, sizes=(3,), many_keys=1000)

    for table in MEASURES[name](bench):
        servers = table.servers or [kind.name for kind in bench.kinds]
        cells = {(quantity, server) for quantity in table.quantities for server in servers}
        assert table.rows
        for row in table.rows.values():
            assert row.values.keys() == cells
            assert all(value > 0 for values in row.values.values() for value in values), row


@pytest.mark.long
def test_application_mix_runs(tmp_path: Path) -> None:
    """The application mix measures every installed server, and they give the same replies to all of its loads."""
    servers = kinds(None)

    table = application_mix.measure(servers, tmp_path, ["hset"], nodes=1, rounds=1, commands=100)

    (row,) = table.rows.values()
    assert all(row.values["us", kind.name][0] > 0 for kind in servers)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(Peernode("peernode", ROOT), tmp_path_factory.mktemp("lab"), stack, keys=100)


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_every_interface_case_runs(name: str, lab: Lab) -> None:
    """Each case has a figure for every server that it can use here."""
    assert all(figure >= 0 for (figure,) in measure(lab, CASES[name], rounds=1).values())


@pytest.fixture
def ends(tmp_path: Path) -> Iterator[tuple[Connection, socket.socket]]:
    """Yield the client and server ends of a benchmark connection with a pipeline depth of two."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "sock"))
        listener.listen()
        connection = Connection(tmp_path / "sock", RPC.get(b"k"), repeat(b"requests"), depth=2)
        server, _ = listener.accept()
        with server, connection.sock:
            yield connection, server


def test_split_response_is_counted_once(ends: tuple[Connection, socket.socket]) -> None:
    """A response is counted exactly once, even if its identifying prefix is split across reads."""
    connection, server = ends
    prefix = RPC.get(b"k").success
    connection.send()
    counted = []
    for chunk in (prefix[:3], prefix[3:] + b"\x81 and more " + prefix[:-1], prefix[-1:]):
        server.sendall(chunk)
        counted.append(connection.receive())

    assert (counted, connection.awaited) == ([0, 1, 1], 0)


def test_error_response_aborts_the_benchmark(ends: tuple[Connection, socket.socket]) -> None:
    """An error response raises `BadResponse`, so a server that fails quickly does not appear fast."""
    connection, server = ends
    server.sendall(RPC.get(b"k").error)

    with pytest.raises(BadResponse):
        connection.receive()


@pytest.mark.parametrize("wire", [RPC, Resp()])
def test_keys_and_values_do_not_resemble_responses(wire: RequestEncoder) -> None:
    """Generated keys and values never contain the bytes that identify a success or an error response."""
    requests: list[Request] = [
        wire.get(key_of(1)),
        wire.put(key_of(1), value_of(1)),
        wire.put_on(2, b"k", b"v"),
    ]

    for request in requests:
        for data in (key_of(123), value_of(456)):
            assert request.success not in data
            assert request.error not in data


def test_ratios_are_computed_per_round() -> None:
    """The ratio is the median of the rounds' ratios, not the ratio of the medians."""
    table = Table("", "a second")
    row = table.row("what")
    for ours, theirs in ((1, 10), (20, 20), (300, 100)):
        row.add("a second", "ours", ours)
        row.add("a second", "theirs", theirs)

    assert table.markdown(["ours", "theirs"]).splitlines()[-1] == (
        "| what | 20 [1-300] | 20 [10-100] | 1x [0.1-3] |"
    )


def table_of(samples: dict[str, list[float]], rounds: int) -> str:
    """Run `rounds` rounds in which each server yields its next sample, and return the table."""
    table = Table("", "a second")
    row = table.row("writes")
    for server in interleaved(list(samples), rounds, [row]):
        row.add("a second", server, samples[server].pop(0))
    return table.markdown(list(samples))


@pytest.mark.fast
@pytest.mark.parametrize("outlier", [0, 4.83, 90_000])
def test_broken_round_is_repeated_for_all_servers(outlier: float) -> None:
    """A round with an outlier is measured again for both servers, and the table says so."""
    table = table_of({"ours": [900, 500, 1000, 1100], "theirs": [3000, outlier, 2000, 2200]}, 3)
    assert "| 1,000 [900-1,100] | 2,200 [2,000-3,000] | 0.5x [0.3-0.5] |" in table
    assert "A round was repeated. writes: theirs had " in table


@pytest.mark.fast
def test_ordinary_noise_is_kept() -> None:
    """Samples within a factor of ten of their median stay in the range."""
    assert table_of({"ours": [10, 100, 1000]}, 3).endswith("| writes | 100 [10-1,000] |\n")


@pytest.mark.fast
def test_rounds_that_stay_broken_fail_the_benchmark() -> None:
    """A measurement fails instead of repeating more rounds than it has."""
    with pytest.raises(TooManyBrokenRounds, match="ours had 1 a second"):
        table_of({"ours": [100, 100, 1, 1, 1, 1]}, 3)
