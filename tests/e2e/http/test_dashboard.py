"""Tests of the dashboard in a real browser."""

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import MARKUP, browser_at, check_layout, write_concurrently
from .http_client import HttpClient


@pytest.mark.long
@pytest.mark.timeout(INSTALL_S_MAX + 120)
def test_dashboard_walkthrough(daemons: Daemons) -> None:
    """The dashboard escapes markup, resolves a conflict by keyboard, shows a dead member, and reconnects."""
    web, b = HttpClient(daemons("a")), daemons("b")
    a = web.daemon
    cut(a)
    cut(b)
    web.start()
    b.start("--seed", a.address)
    write_concurrently(MARKUP, {a: "of a", b: MARKUP}, [a, b])
    with browser_at(web.port) as browser:
        with a.connect() as node:
            node.put_many([(MARKUP, MARKUP + "long" * 100), (b"\xff", b"\x00\xfe")])
            node.put_many((f"many/{number:02}", "v") for number in range(30))
            node.create_keyspace("big", shards=16, replicas=2)
            browser.wait_for_text("#placements table", "★")
            browser.wait_for_text("#verdict", "Healthy")
            wait_until(
                lambda: node.publish("news", MARKUP) and MARKUP in browser("page.innerText('#events')")
            )
            browser.wait_for_text("#keys", MARKUP)
            browser.wait_for_text("#conflicts pre", MARKUP)
            assert browser("page.locator('img').count()") == 0
            wait_until(lambda: browser("page.locator('#ring line.alive').count()") == 1)
            check_layout(browser)

            browser("page.click('#next')")
            browser.wait_for_text("#keys", "\\xff")
            browser("page.fill('#prefix', 'many/07')")
            wait_until(lambda: browser("page.locator('#keys code').allInnerTexts()") == ["many/07"])

            def tab() -> str:
                browser("page.keyboard.press('Tab')")
                return browser("page.evaluate('document.activeElement.ariaLabel')") or ""

            wait_until(lambda: " from b for " in tab())
            browser("page.keyboard.press('Enter')")
            browser.wait_for_text("#conflicts", "No conflicts")
            assert node.get(MARKUP, keyspace="settings").value == MARKUP.encode()

        b.kill()
        (b.directory / "losses").write_text("something that only b knows is gone\n")
        b.start()
        browser.wait_for_text("#troubles", "On b: ")
        b.kill()
        browser.wait_for_text("#members .dead", "dead")
        browser.wait_for_text("#placements", "degraded")
        browser.wait_for_text("#troubles code", "peernode forget b")
        browser.wait_for_text("#ring-legend", "0 links reported by 1 of 2 members")
        check_layout(browser)
        a.kill()
        browser.wait_for_text("#link", "not connected")
        web.start()
        browser.wait_for_text("#link", "live")
        with a.connect() as node:
            wait_until(lambda: node.publish("again", "") and "again" in browser("page.innerText('#events')"))
        assert browser("errors") == []
