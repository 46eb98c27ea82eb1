"""Tests that the failure detection benchmarks run, and count missed detections and false deaths."""

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from .detection import Plan, block, halve
from .observed_cluster import COLUMNS, add_latency_row, observed_cluster
from .results import Table


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the test's local clusters in a temporary directory."""
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))


@pytest.mark.long
@pytest.mark.parametrize("measure", [block, halve])
def test_measurement_has_no_misses_or_false_deaths(measure: Callable[[Plan, Table], None]) -> None:
    """In a short benchmark run, every observer detects the fault and no live node is declared dead."""
    table = Table("", *COLUMNS, servers=[""])

    measure(Plan(rounds=1, size=2, loads=(False,)), table)

    first, *more = table.rows.values()
    assert [row.values["missed", ""] for row in (first, *more)] == [[0]] * (1 + len(more))
    assert first.values["false deaths", ""] == [0]


def test_unexpected_death_counts_as_false() -> None:
    """An unexpected death counts as false once per observer. `expect_death` excuses one for each observer."""
    with observed_cluster(3) as cluster:
        killed_s = cluster.signal("n3", signal.SIGKILL)
        assert None not in cluster.detection_s(["n1", "n2"], "n3", ("dead",), killed_s)

        assert cluster.false_deaths() == 2
        cluster.expect_death("n3")
        assert cluster.false_deaths() == 0


def test_percentiles_exclude_missed_detections() -> None:
    """Missed detections are counted in their own column and left out of the percentiles."""
    table = Table("", *COLUMNS, servers=[""])

    add_latency_row(table, "what", "aim", [None, *(number / 1000 for number in range(1, 201))])

    assert table.rows["what"].values == {
        ("p50 ms", ""): [100],
        ("p99 ms", ""): [198],
        ("worst ms", ""): [200],
        ("missed", ""): [1],
    }
