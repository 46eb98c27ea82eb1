"""Tests that the scenarios of real use run, that the meter sees their data, and that verdicts need every figure."""

from collections.abc import Iterator
from dataclasses import replace
from tempfile import TemporaryDirectory

import pytest

from ...e2e.harness.network_namespaces import namespaces
from ..servers import ROOT
from .rig import Plan
from .rows import ROWS, Outcome, report
from .scenario import Scenario

TINY = Plan(settle_s=0, window_s=0.2, repeats=1, scale=0.02)


@pytest.fixture
def directory() -> Iterator[str]:
    """Yield a directory whose path is short enough for sockets, if this machine can create namespaces."""
    with namespaces(), TemporaryDirectory(prefix="pn-") as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize(
    ("row", "program"),
    [
        ("write", "peernode"),
        ("write", "NATS"),
        ("small", "Syncthing"),
        ("text", "peernode"),
        ("syncs", "peernode"),
    ],
)
def test_scenario_yields_its_figures(row: str, program: str, directory: str) -> None:
    """A scenario delivers its changes, and yields a figure for each case of its row."""
    outcome = Scenario(row, program, ROWS[row].origins[-1], TINY, str(ROOT), directory).run()

    if outcome.reason and not outcome.has_failed:
        pytest.skip(outcome.reason)
    assert (outcome.reason, tuple(outcome.figures)) == ("", ROWS[row].cases)


@pytest.mark.long
@pytest.mark.parametrize(("origin", "is_link_poor"), [("hub", False), ("site", True)])
def test_meter_counts_both_directions(origin: str, is_link_poor: bool, directory: str) -> None:
    """The meter sees a download and an upload, also over a poor link. JSON compresses to about a fifth."""
    plan = replace(TINY, is_link_poor=is_link_poor)

    outcome = Scenario("json", "rsync", origin, plan, str(ROOT), directory).run()

    if outcome.reason and not outcome.has_failed:
        pytest.skip(outcome.reason)
    assert outcome.reason == ""
    assert 0.15 < outcome.figures[""] / (10 * plan.scale) < 0.4


@pytest.mark.parametrize(
    ("from_site", "verdict"),
    [(Outcome({"": 370}), "yes"), (Outcome({"": 371}), "no"), (Outcome(reason="no luck"), "not measured")],
)
def test_verdict_needs_both_origins(from_site: Outcome, verdict: str) -> None:
    """A target is met only if the changes from the hub and from the site have both met it."""
    lines = list(
        report({("write", "peernode", "hub"): Outcome({"": 300}), ("write", "peernode", "site"): from_site})
    )

    assert lines[2].endswith(f"| 370 | {verdict} |")
    assert from_site.reason in lines[-1]
