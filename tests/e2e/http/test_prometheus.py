"""Tests that run a real Prometheus with the configuration in docs/monitoring/, with shorter intervals."""

import json
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut
from ..harness.full_disk import fill, small_disk
from ..harness.leaves import await_uplink, invite_leaf, start_leaf
from ..harness.wrong_clock import Clock
from ..redis.servers import require_program
from .http_client import HttpClient

DOCS = Path(__file__).parents[3] / "docs"
FILES = DOCS / "monitoring"


@pytest.fixture(autouse=True)
def programs() -> None:
    require_program("prometheus", "prometheus")
    require_program("promtool", "prometheus")


@contextmanager
def prometheus(directory: Path, first: HttpClient) -> Iterator[Callable[[str], list[Any]]]:
    """Run Prometheus, and yield a function that returns the series of a PromQL expression."""
    rules = re.sub(r"for: \w+", "for: 0s", (FILES / "alerts.yml").read_text()).replace("[5m]", "[2s]")
    rules = re.sub(r"> (600|172800)", "> 1", rules)
    config = (FILES / "prometheus.yml").read_text().replace("15s", "300ms").replace(":7750", f":{first.port}")
    (directory / "alerts.yml").write_text(rules)
    (directory / "prometheus.yml").write_text(config)
    web = HttpClient(first.daemon)
    options = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/series"]

    def query(expression: str) -> list[Any]:
        with suppress(ConnectionError):
            if (response := web.get(f"/api/v1/query?query={quote(expression)}")).status != 503:
                return response.json["data"]["result"]
        return []

    with (directory / "prometheus.log").open("w") as log:
        server = subprocess.Popen(
            ["prometheus", *options, f"--web.listen-address=127.0.0.1:{web.port}"], stderr=log
        )
    try:
        yield query
    finally:
        server.kill()
        server.wait()


@pytest.mark.long
@pytest.mark.timeout(180)
def test_each_alert_fires_for_its_fault(daemons: Daemons, tmp_path: Path) -> None:
    """Every alert fires for its fault.

    Prometheus discovers all three nodes through one of them, and every Grafana panel has data.
    """
    a, b, c = (HttpClient(daemons(name)) for name in "abc")
    clock, fired = Clock(tmp_path, "b", 0), set()
    cut(a.daemon)
    a.start()
    with small_disk(c.daemon.directory), prometheus(tmp_path, a) as query, a.daemon.connect() as node:

        def fires(alert: str, at: str, label: str = "node") -> None:
            wait_until(
                lambda: query(f'ALERTS{{alertname="{alert}",{label}="{at}",alertstate="firing"}}'), what=alert
            )
            fired.add(alert)

        try:
            b.start("--seed", a.daemon.address, prefix=clock.prefix)
            c.start("--seed", a.daemon.address)
            daemons.await_links()
            node.create_keyspace("voted", policy="coordinated", voters=["a", "b", "c"])
            node.create_keyspace("sharded", shards=1)
            wait_until(
                lambda: len(query("peernode_keyspace_failure_tolerance == 1")) == 3, what="three targets"
            )
            for panel in json.loads((FILES / "grafana.json").read_text())["panels"]:
                wait_until(lambda it=panel: query(it["targets"][0]["expr"]), what=panel["title"])
            wait_until(lambda: not query("ALERTS"), what="no alert")

            cut(a.daemon, b.daemon, c.daemon)
            fires("PeernodeIsolated", "a")
            assert (a.get("/livez").status, a.get("/readyz").status) == (200, 200)
            cut(a.daemon)
            wait_until(lambda: not query("ALERTS"), what="no alert again")

            leaf = start_leaf(daemons("shop"), "--ticket", invite_leaf(a.daemon, "shop"))
            await_uplink(leaf)
            wait_until(lambda: query("peernode_leaf_current == 1"), what="the leaf")
            with leaf.connect() as on_leaf:
                on_leaf.call("bridge.heartbeat", name="files /srv", pid=1, problems=["it is stuck"])
                fires("PeernodeSiteProblem", "shop", "user")
            leaf.kill()
            fires("PeernodeLeafAway", "shop", "user")

            clock.set(600)
            fires("PeernodeClockSuspect", "b")
            with c.daemon.connect() as on_c:
                fill(on_c)
            node.put_many((f"more/{number}", "v" * 8000) for number in range(50))
            fires("PeernodeDiskFull", "c")
            fires("PeernodeBehind", "c")
            assert (c.get("/livez").status, c.get("/readyz").status) == (200, 503)
        finally:
            if c.daemon.process is not None:
                c.daemon.kill()
        fires("PeernodeMemberDead", "a")
        fires("PeernodeMemberAway", "c", "member")
        fires("PeernodeNoFailureTolerance", "a")
        fires("PeernodeShardsDegraded", "a")
        fires("PeernodeUnhealthy", "a")
        a.daemon.kill()
        b.daemon.kill()
        fires("PeernodeDown", "critical", "severity")  # it concerns no single node

    assert fired == set(re.findall(r"alert: (\w+)", (FILES / "alerts.yml").read_text()))


def test_disk_alert_fires_a_day_ahead(tmp_path: Path) -> None:
    """For disks that lose 1 GB per hour, the alert fires with 20 GB free but not with 40 GB."""
    series = [
        {"series": f'peernode_disk_free_bytes{{instance="{name}"}}', "values": f"{gb}e9-17e6x200"}
        for name, gb in (("small", 20), ("large", 40))
    ]
    labels = 'ALERTS{alertname="PeernodeDiskFull",alertstate="firing",instance="small",severity="critical"}'
    expected = {
        "expr": 'ALERTS{alertname!="PeernodeDown"}',
        "eval_time": "190m",
        "exp_samples": [{"labels": labels, "value": 1}],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]})
    )

    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("away_s", "at", "firing"),
    [
        pytest.param({"a": "0+60x20", "b": "0x20"}, "10m", "", id="a short outage"),
        pytest.param({"a": "0+60x20", "b": "0x20"}, "11m", "a", id="a shop is powered off"),
        pytest.param(
            {"a": "0+60x20", "b": "0+60x20", "c": "0x20"}, "11m", "ab", id="two of three are offline"
        ),
        pytest.param({"a": "0+60x1600"}, "26h", "a", id="a shop is dead for more than a day"),
        pytest.param({"a": "0+60x12 stale _ _ 780"}, "15m", "a", id="the hub restarts"),
        pytest.param({"a": "0+60x12 0"}, "13m", "", id="the shop returns"),
    ],
)
def test_away_alert_fires_once_for_each_absent_member(
    tmp_path: Path, away_s: dict[str, str], at: str, firing: str
) -> None:
    """The alert names each member that has been away for ten minutes, once, although two hubs report it."""
    series = [
        {"series": f'peernode_member_away_seconds{{instance="{hub}",member="{name}"}}', "values": values}
        for hub in ("hub1", "hub2")
        for name, values in away_s.items()
    ]
    labels = 'ALERTS{alertname="PeernodeMemberAway",alertstate="firing",severity="warning",member="%s"}'
    samples = [{"labels": labels % name, "value": 1} for name in firing]
    expected = {"expr": 'ALERTS{alertname!="PeernodeDown"}', "eval_time": at, "exp_samples": samples}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]})
    )

    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


AWAY, PROBLEM = (f'peernode_leaf_{it}_seconds{{user="shop"}}' for it in ("away", "other_problem"))
UP = 'up{job="peernode"}'


@pytest.mark.parametrize(
    ("alert", "series", "values", "firing_at", "silent_at"),
    [
        pytest.param(
            "LeafAway",
            AWAY,
            "172200+60x20 stale 173520+60x3 0x9",
            (20, 21, 22),
            (10, 26),
            id="a failed scrape",
        ),
        pytest.param(
            "SiteProblem", PROBLEM, "0+60x20 stale _ 1380 0x9", (11, 21, 22), (10, 30), id="a problem"
        ),
        pytest.param("SiteProblem", PROBLEM, "0+60x20 0 1320+60x5", (20, 21, 22), (), id="a flapping site"),
        pytest.param(
            "Unhealthy", "peernode_healthy", "1 0x20 stale 0 1x5", (12, 22), (9, 25), id="a dead collector"
        ),
        pytest.param("Down", UP, "1 0 1 0x10 1x5", (9,), (1, 2, 14), id="the only hub is down"),
        pytest.param("Down", UP, "1 1 stale", (8,), (1,), id="service discovery is down too"),
    ],
)
def test_site_alerts_last_as_long_as_their_cause(
    tmp_path: Path,
    alert: str,
    series: str,
    values: str,
    firing_at: tuple[int, ...],
    silent_at: tuple[int, ...],
) -> None:
    """Each alert fires in the minutes `firing_at`, and not in the minutes `silent_at`."""
    count = f'count(ALERTS{{alertname="Peernode{alert}",alertstate="firing"}}) or vector(0)'
    checks = [
        {
            "expr": count,
            "eval_time": f"{at}m",
            "exp_samples": [{"labels": "{}", "value": int(at in firing_at)}],
        }
        for at in (*firing_at, *silent_at)
    ]
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": values}],
        "promql_expr_test": checks,
    }
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]})
    )

    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


DISK, SNAPSHOT = "disk_free_bytes", 'transfer_remaining_bytes{kind="snapshot"}'
TOLERANCE, UNAVAILABLE = "keyspace_failure_tolerance", "keyspace_unavailable_voters"
NIGHT = {
    "leaf_away_seconds": "0x9 0+60x840 0x19",
    "leaf_problem_seconds": "0x9 0+60x843 0x16",
    "leaf_other_problem_seconds": "0x850 0+60x2 0x16",
}
DAYS: dict[str, tuple[dict[str, str], str]] = {
    "one step from 5 GB to 4 GB": ({DISK: "5e9x190 4e9x70"}, ""),
    "a backup takes 3 GB for half an hour": ({DISK: "5e9x190 2e9x30 5e9x190"}, ""),
    "a large file takes an hour": ({DISK: "5e9x190 5e9-5e7x60 2e9x70"}, ""),
    "a large file follows an outage": ({DISK: "5e9x9 _x200 5e9-5e7x60 2e9x70"}, ""),
    "a new member receives its data": ({DISK: "5e9-5e7x60 2e9x150"}, ""),
    "a short disk grows slowly": ({DISK: "1e9-1e4x200"}, ""),
    "a job takes 1 GB in each hour": ({DISK: " ".join(f"{gb}e9x59" for gb in range(9, 4, -1))}, "DiskFull"),
    "a lock on a sole server": ({TOLERANCE: "0x60", UNAVAILABLE: "0x60"}, ""),
    "one of three voters reboots": ({TOLERANCE: "1 0x2 1x9", UNAVAILABLE: "0 1x2 0x9"}, ""),
    "one of three voters is down": ({TOLERANCE: "1 0x60", UNAVAILABLE: "0 1x60"}, "NoFailureTolerance"),
    "the only voter is down": ({TOLERANCE: "0 -1x60", UNAVAILABLE: "0 1x60"}, "NoFailureTolerance"),
    "a voter is down, seen by version 0.6": ({TOLERANCE: "1 0x60"}, "NoFailureTolerance"),
    "a shop is off at night": (NIGHT, ""),
    "a shop has a fault": ({"leaf_other_problem_seconds": "0+60x20"}, "SiteProblem"),
    "all machines reboot, and this one is first": (
        {
            "isolated": "0x9 stale _ 1x3 0x20",
            "healthy": "1x9 stale _ 0x4 1x20",
            'members{state="dead"}': "0x9 stale _ 2x3 0x20",
            "member_away_seconds": "0x9 stale _ 0+60x3 0x20",
            'shards{state="unavailable"}': "0x9 stale _ 8x3 0x20",
            "clock_suspect": "0x9 stale _ 1x3 0x20",
            "sync_behind": "0x9 stale _ 9x4 0x20",
        },
        "",
    ),
    "a node stays cut off": ({"isolated": "0 1x9"}, "Isolated"),
    "a snapshot takes an hour": ({"sync_behind": "9x60 0x9", SNAPSHOT: "6e8-1e7x60 0x9"}, ""),
    "a snapshot is stuck": ({"sync_behind": "9x60", SNAPSHOT: "6e8x60"}, "Behind"),
}
"""The metrics in each minute of a situation, and the alert that must fire in it."""


def minutes_in(values: str) -> int:
    """Return the length of a series in promtool's notation."""
    return sum(1 + int(word.partition("x")[2] or 0) for word in values.split())


def test_ordinary_days_are_quiet(tmp_path: Path) -> None:
    """No rule fires at any time of an ordinary day, and the fault that resembles it fires only its own."""
    fired = (
        'group by (alertname) (count_over_time(ALERTS{alertstate="firing",alertname!="PeernodeDown"}[1d]))'
    )
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": [{"series": f"peernode_{key}", "values": row} for key, row in series.items()],
            "promql_expr_test": [
                {
                    "expr": fired,
                    "eval_time": f"{max(map(minutes_in, series.values()))}m",
                    "exp_samples": [{"labels": f'{{alertname="Peernode{alert}"}}', "value": 1}] * bool(alert),
                }
            ],
        }
        for name, (series, alert) in DAYS.items()
    ]
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": tests})
    )

    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


def test_metrics_are_valid_accurate_and_documented(web: HttpClient) -> None:
    """Metrics pass promtool, count reads served from the response cache, and are all documented."""
    with web.daemon.connect() as node:
        node.put("k", "v")
        node.create_keyspace("bank", "coordinated", voters=[web.daemon.name])
        node.publish("news", "")
        assert [node.get("k").value for _ in range(3)] == [b"v"] * 3
    web.get("/v1/kv/none")
    text = wait_until(lambda: "tombstones" in (response := web.get("/metrics").body.decode()) and response)

    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
    for line in (
        'requests_total{code="ok",method="kv.get"} 3.0',
        'requests_total{code="not_found",method="kv.get"} 1.0',
        'request_duration_seconds_count{method="kv.get"} 4.0',
        'members{state="alive"} 2.0',
        'keyspace_unavailable_voters{keyspace="bank"} 0.0',
        "keys 1.0",
    ):
        assert f"\npeernode_{line}\n" in text
    reference = (DOCS / "reference/metrics.md").read_text()
    rows = "".join(re.findall(r"(?m)^\| (`.*?) \|", reference))
    assert set(re.findall(r"`(\w+)`", rows)) == set(re.findall(r"# TYPE peernode_(\w+)", text))
