"""Tests of the dashboard's key count, its navigation on a phone, and how it shows invisible characters."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..access.users import add_user
from ..bridges.malformed_reports import OLD_REPORTS
from ..harness.daemons import Daemons
from ..redis.packages.installed import INSTALL_S_MAX
from ..sharding.deadlines import PATIENT
from .browser import Browser, check_layout, open_key, submit
from .http_client import HttpClient

pytestmark = pytest.mark.timeout(INSTALL_S_MAX + 120)
INVISIBLE = "\u202e\u2066\u200f\u200b\u2060\xad\x85\U000e0041"
ESCAPED = r"\u202e\u2066\u200f\u200b\u2060\u00ad\u0085\u{e0041}"


@contextmanager
def files_report(node: Client, keyspace: str, **fields: object) -> Iterator[None]:
    """Store the report of a `files` bridge."""
    report = {"node": "a", "place": "/srv", "keyspace": keyspace, **OLD_REPORTS["files"], **fields}
    key = f"files/a/{0:016x}"
    node.call("kv.put", key=key, value=json.dumps(report), keyspace="bridges", **{"while": "connection"})
    yield
    node.delete(key, keyspace="bridges")


@pytest.mark.long
def test_header_counts_the_keys_of_users(
    site: tuple[HttpClient, Browser], browser: Browser, daemons: Daemons
) -> None:
    """Each sharded key counts once, and internal ones do not. What cannot be counted makes it a lower bound."""
    web = HttpClient(daemons("a")).start(prefix=PATIENT)
    holders = [
        daemons(it).start("--seed", web.daemon.address, "--tag", "disk=big", prefix=PATIENT) for it in "bc"
    ]
    daemons.await_links()

    def await_count(text: str, *grants: str) -> None:
        user = f"user{len(node.call('user.list'))}"
        headers = (
            {"authorization": f"Bearer {add_user(node, user, 'read --status', *grants)}"} if grants else {}
        )
        browser.visit(web.port, headers)
        wait_until(lambda: browser.texts("#count") == [text], what=text)

    with web.daemon.connect() as node, files_report(node, "sites"):
        node.create_keyspace("big", shards=4, replicas=2, on=["disk=big"])
        node.put_many(((f"{it}", "v") for it in range(1001)), keyspace="big")
        node.put_many([("app/one", "v"), ("two", "v"), ("gone", "v")])
        node.delete("gone")
        node.call("kv.put_members", key="set", type="set", members=[{"name": "a"}, {"name": "b"}])
        node.call("lock.acquire", name="job", ttl_ms=3_600_000)
        for keyspace in ("files", "sql/app.db", "sites"):
            node.put("internal", "v", keyspace=keyspace)
        try:
            await_count("1,004 keys")
            await_count("3 keys", "read --keyspace default")
            await_count("at least 1,001 keys", "read --keyspace big", "read --keyspace default --prefix app/")
            await_count("keys not counted", "read --keyspace default --prefix app/")
            for daemon in holders:
                daemon.kill()
            await_count("at least 3 keys")
        finally:
            browser.visit(site[0].port)


@pytest.mark.long
def test_phone_has_navigation(browser: Browser) -> None:
    """The bar lists the visible sections and stays in view. Its buttons move the focus, and leave the URL alone."""
    browser.go_to("keyspace=default&prefix=phone")
    browser("page.setViewportSize({width: 360, height: 640})")
    browser.reload()
    browser.wait_for_text("#sections", "Logins")
    assert len(browser.texts("#sections button")) == len(browser.texts("main h2"))
    browser.tab_to("Keys")
    browser.press("Enter")
    browser.wait_for_text("h2:focus", "Keys")
    for name in ("Shards", "Members"):
        browser(f"page.getByRole('navigation', {{name: 'Sections'}}).getByText('{name}').click()")
        browser.wait_for_text('#sections [aria-current="true"]', name)
        bar, title = (browser(f"page.locator('{it}').boundingBox()") for it in ("#sections", "h2:focus"))
        assert 0 == bar["y"] < bar["height"] <= title["y"] < 640
    assert browser("page.url()").endswith("#keyspace=default&prefix=phone")
    check_layout(browser)


@pytest.mark.long
def test_tap_survives_an_update_of_its_button(browser: Browser) -> None:
    """A button of the bar works although the page scrolls to its section while the button is held down."""
    browser("page.setViewportSize({width: 360, height: 640})")
    browser.wait_for_text("#sections", "Logins")
    browser("page.locator('#browser').evaluate((it) => it.scrollIntoView())")
    browser.wait_for_text('#sections [aria-current="true"]', "Keys")
    button = browser("page.locator('#sections [data-id=rates-title]').boundingBox()")
    browser(f"page.mouse.move({button['x'] + button['width'] / 2}, {button['y'] + button['height'] / 2})")
    browser("page.mouse.down()")
    browser("page.locator('#rates-card').evaluate((it) => it.scrollIntoView())")
    browser.wait_for_text('#sections [aria-current="true"]', "Rates")
    browser("page.mouse.up()")
    assert browser("page.evaluate('document.activeElement.id')") == "rates-title"
    check_layout(browser)


def test_invisible_characters_are_escaped_everywhere(browser: Browser, node: Client) -> None:
    """No invisible character of a key, value, member, service, lock, bridge, event or keyspace reaches the page."""
    text, emoji = f"a{INVISIBLE}z", "👩\u200d💻 ❤\ufe0f می\u200cروم"
    node.put_many([(text, text), ("emoji", emoji), ("joined", "ad\u200dmin")], keyspace="bidi")
    node.call(
        "kv.put_members", key="h", type="hash", keyspace="bidi", members=[{"name": text, "value": text}]
    )
    node.call("lock.acquire", name=text, ttl_ms=3_600_000)
    skipped = [{"path": text, "why": text}]
    with (
        node.register(text, text),
        files_report(node, "files", place=text, problems=[text], left_out=skipped, left_out_count=1),
    ):
        open_key(browser, "h", "bidi")
        wait_until(lambda: node.publish("news", text) and ESCAPED in browser("page.innerText('#events')"))
        for part in ("#keys", "#collection", "#locks", "#services", "#bridges"):
            browser.wait_for_text(part, ESCAPED)
        assert not set(INVISIBLE) & set(browser("page.content()"))
    assert browser.texts("#keys .faint")[1::2] == [emoji, r"ad\u200dmin"]
    open_key(browser, "k", f"a{INVISIBLE}")
    browser.wait_for_text("#keyspace", ESCAPED)
    assert not set(INVISIBLE) & set(browser("page.textContent('body')"))


def test_invisible_characters_survive_an_edit(browser: Browser, node: Client) -> None:
    """The editor shows them as escapes, which it tells from the same text in the value."""
    value = f"{INVISIBLE} \\u202e\r\n"
    node.put("escapes", value)
    open_key(browser, "escapes")
    shown = browser("page.inputValue('#value')")
    assert shown == f"{ESCAPED} \\\\u202e\n"
    submit(browser, "Saved", value=f"{shown}é")
    assert node.get("escapes").value == f"{value}é".encode()
    for wrong in (r"C:\dir", r"\ud800", r"\u{110000}", "\\"):
        submit(browser, "is not an escape", value=wrong)
    submit(browser, "Saved", value="plain")
    assert node.get("escapes").value == b"plain"
