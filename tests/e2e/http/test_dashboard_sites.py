"""Tests of the dashboard of a hub: what it shows of its sites, and that watching spares their metered links."""

import json
import re
import sqlite3
from contextlib import closing
from itertools import permutations

import pytest

from ...waiting import wait_until
from ..bridges.bridge_processes import bridge_process
from ..bridges.keep import write
from ..harness.daemons import Daemons
from ..harness.shell import reached
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import MARKUP, browser_at, check_layout
from .http_client import HttpClient

METERED = ("--network", "metered")


def ages(web: HttpClient, query: str = "") -> dict[str, int | None]:
    return {it["name"]: it["age_ms"] for it in web.get(f"/v1/overview/others{query}").json["reports"]}


def copies(web: HttpClient) -> dict[str, tuple[str | None, bool]]:
    """Return the version of each bridge by the last part of its path, and whether it is gone."""
    rows = web.get("/v1/overview/clients").json["bridges"]["items"]
    return {it["place"].rpartition("/")[2]: (it["version"], it["gone_ms"] is not None) for it in rows}


@pytest.mark.long
def test_watching_sends_nothing_to_a_metered_member(daemons: Daemons, tmp_path) -> None:
    """After one broadcast for all watchers, its report only grows older, until the user asks for that member."""
    hub = HttpClient(daemons("hub")).start()
    other = HttpClient(daemons("other")).start("--seed", hub.daemon.address)
    site = HttpClient(daemons("site")).start("--seed", hub.daemon.address, *METERED)
    daemons.await_links()
    # Members agree on one collector only once each has dialed the others.
    wait_until(lambda: all(reached(one, it.name) for one, it in permutations(daemons.all, 2)))
    with bridge_process(daemons, "--node", "hub", "files", str(tmp_path / "menu")):
        wait_until(lambda: copies(hub) == {"menu": ("current", False)})
        for web in (hub, other, site):
            wait_until(lambda it=web: len(ages(it)) == 3)
        for _ in range(5):
            for web in (hub, other, site):
                for path in ("/v1/overview", "/v1/overview/others", "/v1/overview/clients", "/metrics"):
                    assert web.get(path).status == 200
    assert [name for name, age in ages(other).items() if age is not None] == ["site"]
    assert [name for name, age in ages(site).items() if age is None] == ["site"]
    assert not hub.get("/v1/overview").json["sync"]["in_sync"]  # that would take a survey
    with site.daemon.connect() as node, closing(node.subscribe("peernode-report", replay=True)) as requests:
        assert [requests.hear(timeout_s) is not None for timeout_s in (10, 0.1)] == [True, False]
        with closing(node.subscribe("bridges.files.*", replay=True)) as confirmations:
            assert confirmations.hear(0.1) is None

    def top(*options: str) -> dict[str, object]:
        rows = json.loads(daemons.command("--node", "other", "top", "--json", *options).stdout)
        return next(it for it in rows if it["name"] == "site")

    older, asked = top("--every", "100ms"), top("--every", "100ms", "--ask", "site")
    assert (older["age_ms"] > 0, older["cpu_ms_per_s"]) == (True, None)
    assert (asked["age_ms"], asked["uptime_ms"] > older["uptime_ms"]) == (None, True)
    assert ages(hub, "?ask=site")["site"] is None
    assert daemons.command("--node", "hub", "top", "--ask", "nobody").returncode == 3

    def targets(query: str) -> set[str]:
        return {it["labels"]["node"] for it in hub.get(f"/v1/sd/prometheus{query}").json}

    assert (targets(""), targets("?ask=x,site")) == ({"hub", "other"}, {"hub", "other", "site"})


def test_a_report_that_comes_after_the_timeout_is_kept(daemons: Daemons) -> None:
    """Members and collectors that are slower than each call still get their reports shown, by later calls."""
    *watchers, site = daemons("a").start(), daemons("b"), daemons("c"), daemons("site")
    for daemon in watchers[1:]:
        daemon.start("--seed", watchers[0].address)
    site.start("--seed", watchers[0].address, *METERED)
    daemons.await_links()
    site.terminate()  # no paced broadcast is left to bring the reports
    for daemon in watchers:
        wait_until(lambda it=daemon: it.state_of("site") == "left")
    for daemon in watchers:
        with daemon.connect() as node:
            wait_until(lambda it=node: len(it.call("members.reports", timeout_ms=1)["replies"]) == 3)


@pytest.mark.long
@pytest.mark.timeout(INSTALL_S_MAX + 120)
def test_the_page_hides_no_member_and_no_absence(daemons: Daemons, tmp_path) -> None:
    """A stopped member is away, unlike one that has left. A cut table says so, and a heading has the local path."""
    hub = HttpClient(daemons("hub")).start()
    off, gone = (daemons(it).start("--seed", hub.daemon.address) for it in ("bath", "gone"))
    with (
        bridge_process(daemons, "--node", "hub", "files", str(tmp_path / "here")),
        bridge_process(daemons, "--node", "bath", "files", str(tmp_path / "there")),
        browser_at(hub.port) as browser,
    ):
        browser.wait_for_text("#bridges .count", "2 of 2 up to date")
        assert browser.texts("#bridges .line > code") == [str(tmp_path / "here")]
        assert daemons.command("leave", "--node", gone.name).returncode == 0
        off.terminate()
        browser.wait_for_text("#members-summary", "1 away · 1 alive · 1 left")
        browser.wait_for_text("#verdict", "Healthy, but 1 member is away")
        browser.wait_for_text("#members tr:first-child", "its daemon was shut down")

        assert browser.texts("#members-all") == []
        browser("page.evaluate(`document.querySelector('#cluster .scrolls').style.fontSize = '9rem'`)")
        browser.wait_for_text("#members-all:visible", "Show all 3 members")
        browser("page.click('#members-all')")
        browser.wait_for_text("#members-all:visible", "Show fewer")
        assert browser(
            "page.locator('#cluster .scrolls').evaluate((it) => it.scrollHeight <= it.clientHeight)"
        )


@pytest.mark.long
@pytest.mark.timeout(INSTALL_S_MAX + 120)
def test_the_page_tells_which_sites_have_the_current_version(daemons: Daemons, tmp_path) -> None:
    """A site that is away and a bridge that has stopped stay listed, also after the hub has restarted."""
    hub = HttpClient(daemons("hub")).start()
    options = ("--seed", hub.daemon.address, "--advertise", "127.0.1.1", *METERED)
    north, _ = (daemons(it).start(*options) for it in ("north", "south"))
    (menu := tmp_path / "hub").mkdir()
    (menu / "prices").write_text("1")
    odd = tmp_path / MARKUP.replace("/", "")
    with (
        bridge_process(daemons, "--node", "hub", "files", str(menu)),
        bridge_process(daemons, "--node", "north", "files", str(tmp_path / "north")),
        bridge_process(daemons, "--node", "south", "files", str(odd)) as south_bridge,
        browser_at(hub.port) as browser,
    ):
        browser.wait_for_text("#bridges .count", "3 of 3 up to date")
        browser.wait_for_text("#bridges", "by their latest reports")
        browser.wait_for_text("#members td", "127.0.0.1NAT: 127.0.1.1")
        browser.wait_for_text("#members td", hub.get("/v1/status").json["version"])
        browser.wait_for_text("#basis", "2 reports from up to")
        browser("page.getByLabel('report of north').click()")

        with hub.daemon.connect() as node:
            node.create_keyspace("everywhere", shards=1, replicas=3)
            browser("page.locator('#keys-paused').waitFor()")
            node.put("later", "v")
        browser("page.click('#keys-reload')")
        browser.wait_for_text("#keys", "later")

        south_bridge.kill()
        browser.wait_for_text("#bridges li li", "south stopped had the current version")
        # A file that was saved earlier may lack the bridge of south. The absence of north causes another save.
        (remembered := hub.daemon.directory / "bridges").unlink(missing_ok=True)
        north.terminate()
        browser.wait_for_text("#members tr:first-child", "north– left, last heard")
        browser.wait_for_text("#members tr:first-child", "last 127.0.0.1")
        (menu / "prices").write_text("2")
        browser.wait_for_text("#bridges li li", "north away did not have the current version")
        browser.wait_for_text("#bridges li li", odd.name)
        assert browser.texts("#bridges .chips li") == ["✓ hub"]
        assert browser("page.locator('img').count()") == 0
        check_layout(browser)
        assert browser("errors") == []

        wait_until(remembered.exists)
        hub.daemon.kill()
        hub.start()
        wait_until(lambda: copies(hub).get(odd.name) == ("older", True))


def test_a_database_is_current_only_with_all_changes(daemons: Daemons, tmp_path) -> None:
    """A copy of `sql sync` or `sql keep` that has missed a change is not current, whatever its last report says."""
    web = HttpClient(daemons("a")).start()
    daemons("b").start("--seed", web.daemon.address)
    for name in ("one.db", "two.db", "writer.db"):
        with closing(sqlite3.connect(tmp_path / name)) as database:
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE item (id text PRIMARY KEY)")

    def bridge(node: str, command: str, name: str, *options: str):
        return bridge_process(daemons, "--node", node, "sql", command, str(tmp_path / name), *options)

    with (
        bridge("a", "sync", "one.db", "--table", "item"),
        bridge("b", "sync", "two.db", "--table", "item") as second,
        bridge("a", "keep", "writer.db", "--keyspace", "kept"),
    ):
        wait_until(lambda: copies(web).get("writer.db") == ("current", False))
        with bridge("b", "keep", "standby.db", "--keyspace", "kept"):
            wait_until(lambda: [*copies(web).values()] == [("current", False)] * 4)
        second.kill()
        for name in ("one.db", "writer.db"):
            with closing(sqlite3.connect(tmp_path / name, isolation_level=None, timeout=30)) as database:
                database.execute("INSERT INTO item VALUES ('x')")
        expected = dict.fromkeys(("one.db", "writer.db"), ("current", False))
        wait_until(
            lambda: copies(web) == expected | {"two.db": ("older", True), "standby.db": ("other", True)}
        )


@pytest.mark.long
def test_a_sender_and_its_copy_are_asked_for_their_versions(daemons: Daemons, tmp_path) -> None:
    """Their stored reports have no checksum, so only their replies show that the copy is up to date."""
    hub = HttpClient(daemons("hub")).start()
    write(tmp_path / "till", "CREATE TABLE sale (item)")
    with (
        bridge_process(daemons, "sql", "keep", str(tmp_path / "till"), "-k", "till", "--send-only"),
        bridge_process(daemons, "sql", "keep", str(tmp_path / "copy"), "-k", "till", "--receive-only"),
    ):
        wait_until(lambda: copies(hub) == dict.fromkeys(("till", "copy"), ("current", False)))


def test_a_refresh_asks_the_bridges_of_all_databases_once(daemons: Daemons, tmp_path) -> None:
    """All `sql keep` bridges answer on one topic, so a request for each keyspace would cost their number squared."""
    hub = HttpClient(daemons("hub")).start()

    def requests() -> int:
        counts = re.findall(r'requests_total\{.*"event.request".*\} (\d+)', hub.get("/metrics").body.decode())
        return sum(map(int, counts))

    for name in "ab":
        write(tmp_path / name, "CREATE TABLE sale (item)")
    with (
        bridge_process(daemons, "sql", "keep", str(tmp_path / "a"), "-k", "a", "--send-only"),
        bridge_process(daemons, "sql", "keep", str(tmp_path / "b"), "-k", "b", "--send-only"),
    ):
        wait_until(lambda: copies(hub) == dict.fromkeys("ab", ("current", False)))
        before = requests()
        copies(hub)
        assert requests() - before == 1
