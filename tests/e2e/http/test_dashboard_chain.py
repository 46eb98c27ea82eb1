"""Tests of the dashboard of a chain: a server with leaves, their directories and their tills."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from peernode.frontends.http.dashboard.site_copies import site_copies

from ...unit.site_rows import leaf_row, shop_bridges
from ...waiting import wait_until
from ..bridges.bridge_processes import bridge_process
from ..bridges.keep import write
from ..bridges.malformed_reports import OLD_REPORTS
from ..harness.daemons import Daemons
from ..harness.leaves import invite_leaf, start_leaf
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import MARKUP, Browser, browser_at, check_layout
from .http_client import HttpClient

pytestmark = pytest.mark.timeout(INSTALL_S_MAX + 120)


def await_texts(browser: Browser, selector: str, *texts: str) -> None:
    try:
        wait_until(lambda: browser.texts(selector) == [*texts], what=f"{selector} to be {texts}")
    except AssertionError as failure:
        failure.add_note(browser("page.innerText('body')"))
        raise


@pytest.mark.long
def test_the_page_counts_the_shops_everywhere(daemons: Daemons, tmp_path: Path) -> None:
    """The verdict, the header, the prices and the till all show it when a shop is away with old prices."""
    hub, prices = HttpClient(daemons("hub")).start(), tmp_path / "prices"
    for directory in (prices, tmp_path / "tills"):
        directory.mkdir()
    (prices / "tea").write_text("3")
    write(tmp_path / "till.db", "CREATE TABLE sale (item)")
    with hub.daemon.connect() as owner:
        owner.create_keyspace("shared", "manual")
        owner.create_keyspace("till/bath")
    ticket = invite_leaf(hub.daemon, "bath", "read shared", "write till/bath")
    bath = start_leaf(daemons("bath"), "--ticket", ticket, "--tag", f"note={MARKUP}")
    york = HttpClient(daemons("york"))
    start_leaf(york.daemon, "--ticket", invite_leaf(hub.daemon, "york", "read shared"), *york.options)
    commands = (
        f"hub files {prices} -k shared",
        f"hub sql keep {tmp_path}/tills -k till/* --receive-only",
        f"bath files {tmp_path}/bath -k shared --receive-only",
        f"york files {tmp_path}/york -k shared --receive-only",
        f"bath sql keep {tmp_path}/till.db -k till/bath --send-only",
    )
    with ExitStack() as stack:
        for command in commands:
            stack.enter_context(bridge_process(daemons, "--node", *command.split()))
        browser = stack.enter_context(browser_at(hub.port))
        await_texts(browser, "#bridges .count.alive", "2 of 2 sites up to date", "1 of 1 site up to date")
        await_texts(browser, "#health.alive h2", "Both sites are fine")
        await_texts(browser, "#count", "2 sites")
        await_texts(browser, "#members td:last-child", "this node · 2 sites connected")
        assert browser.texts("#ring-card") == browser.texts("#leaves li") == []
        browser("page.click('#leaves-fine-title')")
        browser.wait_for_text("#leaves li:visible", "bath: equal")
        browser.wait_for_text("#leaves li:visible", MARKUP)
        browser.go_to("keyspace=till/bath")
        browser("page.locator('#internal').waitFor()")

        bath.kill()
        (prices / "tea").write_text("4")
        browser.wait_for_text("#bridges li li", "bath away did not have the current version")
        await_texts(browser, "#bridges .count.suspect", "1 of 2 sites up to date", "0 of 1 site up to date")
        browser.wait_for_text("#health.dead h2", "1 of 2 sites is fine")
        browser.wait_for_text("#leaves-worst li", "bathaway for ")
        check_layout(browser)
        browser("page.fill('#leaves-search', 'ORK')")
        await_texts(browser, "#leaves li strong", "york")
        browser("page.fill('#leaves-search', 'leeds')")
        await_texts(browser, "#leaves li", "No site matches.")

        browser.visit(york.port)
        await_texts(browser, "#health.alive h2", "Healthy")
        assert browser.texts("#leaves-card") == []
        assert (browser("page.locator('img').count()"), browser("errors")) == (0, [])


@contextmanager
def answered(browser: Browser, path: str, document: object) -> Iterator[None]:
    """Let the browser get `document` in place of the daemon's response, or no response if it is None."""
    action = "abort()" if document is None else f"fulfill({{json: {json.dumps(document)}}})"
    browser(f"page.route('**/v1/overview/{path}*', (route) => route.{action}).then(() => null)")
    try:
        browser.reload()
        yield
    finally:
        browser(f"page.unroute('**/v1/overview/{path}*')")


@pytest.mark.long
def test_a_thousand_shops_take_a_few_rows(site: tuple[HttpClient, Browser], browser: Browser) -> None:
    """The server has a process for each of 200 tills. The responses about shops are imitated."""
    away = {"connected": False, "current": False, "site_problems": [MARKUP], "problem_ms": 10_800_000}
    leaves = [
        leaf_row(f"shop{it}", shop_bridges(f"shop{it}"), **(away if it < 150 else {})) for it in range(1000)
    ]
    reports = [
        {**OLD_REPORTS["keep"], "node": "a", "role": "receives", "place": f"/srv/tills/shop{it}.db"}
        | {"keyspace": f"till/shop{it}"}
        for it in range(1000)
    ]
    document = site[0].get("/v1/overview/leaves").json | {
        "total": 1000,
        "matching": 1000,
        "attention": 150,
        "matching_attention": 150,
        "counts": {"away": 150, "current": 850},
        "copies": site_copies(leaves, [("keep", it) for it in reports]),
        "items": [it | {"remarks": []} for it in (*leaves[:100], *leaves[150:250])],
    }
    with site[0].daemon.connect() as node, answered(browser, "leaves", document):
        params = {"keyspace": "bridges", "while": "connection"}
        puts = (params | {"key": f"keep/a/{n:016x}", "value": json.dumps(reports[n])} for n in range(200))
        node.call_many([("kv.put", it) for it in puts])
        await_texts(browser, "#bridges .chips li", "✓ a", "✓ 850 sites")
        await_texts(browser, "#verdict", "850 of 1,000 sites are fine")
        assert browser.texts("#bridges .count") == ["850 of 1,000 sites up to date"]
        assert browser.texts("#bridges .line > code") == ["/srv/tills"]
        assert browser.texts("#bridges .copies > ul > li")[3:] == ["and 147 more"]
        assert browser.texts("#leaves li p") == [MARKUP] * 5
        assert browser.texts("#leaves summary") == ["145 more with problems", "850 sites that are fine"]
        assert browser("page.locator('img').count()") == 0
        check_layout(browser)


def test_the_page_is_not_green_without_the_list_of_sites(browser: Browser) -> None:
    """Any of them may have a problem."""
    with answered(browser, "leaves", None):
        browser.wait_for_text("#health.dead #troubles", "The sites cannot be listed")
    await_texts(browser, "#health.alive h2", "Healthy")
