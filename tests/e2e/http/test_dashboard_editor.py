"""Tests of the dashboard's key browser and editor in a real browser, with and without a login."""

import json

import pytest

from peernode.client import Client
from peernode.limits import DASHBOARD_SCANS_MAX

from ...waiting import wait_until
from ..access.users import add_user, grant_params
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import MARKUP, Browser, check_layout, delete, open_key, submit
from .http_client import HttpClient

pytestmark = pytest.mark.timeout(INSTALL_S_MAX + 120)
HOUR_MS = 3_600_000


@pytest.mark.long
def test_flag_is_changed_by_keyboard_alone(browser: Browser, node: Client) -> None:
    """Tab and Enter lead through the tree to a key and change it. Its URL opens it again."""
    node.put_many([("flags/beta", "off"), ("other", "v")], keyspace="app")
    browser.go_to("keyspace=app")
    browser.reload()
    browser.wait_for_text("#tree", "flags/")
    for text in ("Skip to keys", "flags/"):
        browser.tab_to(text)
        browser.press("Enter")
    wait_until(lambda: browser.texts("#keys a[href*=prefix] code") == ["flags/beta"])
    browser.tab_to("flags/beta off")
    browser.press("Enter")
    browser.wait_for_text("#editor-title:focus", "flags/beta")
    browser.press("Tab", "Control+a", "o", "n")
    browser.tab_to("Save")
    browser.press("Enter")
    browser.wait_for_text("#outcome", "Saved")
    assert node.get("flags/beta", keyspace="app").value == b"on"

    assert browser("page.url()").endswith("/#keyspace=app&prefix=flags/&key=flags/beta")
    browser.reload()
    browser.wait_for_text("#editor-title", "flags/beta")
    assert browser("page.inputValue('#value')") == "on"


@pytest.mark.long
@pytest.mark.parametrize("keyspace", ["default", "voted", "sharded", "manual"])
def test_stale_writes_are_refused(browser: Browser, node: Client, keyspace: str) -> None:
    """A change or deletion of an older version writes nothing and keeps the draft. A deleted key stays deleted."""
    node.put("stale", "first", keyspace=keyspace)
    open_key(browser, "stale", keyspace)
    node.put("stale", "theirs", keyspace=keyspace)
    submit(browser, "has changed", value="mine")
    delete(browser, "has changed")
    assert node.get("stale", keyspace=keyspace).value == b"theirs"
    assert (browser("page.inputValue('#value')"), browser.texts("#newer-value")) == ("mine", ["theirs"])

    browser("page.press('#reload', 'Enter')")
    submit(browser, "Saved", value="merged")
    assert node.get("stale", keyspace=keyspace).value == b"merged"
    node.delete("stale", keyspace=keyspace)
    submit(browser, "has changed", ttl="never")
    assert node.get("stale", keyspace=keyspace) is None


@pytest.mark.long
def test_markup_stays_text_from_creation_to_deletion(browser: Browser, node: Client) -> None:
    """A new key overwrites nothing. Its markup stays text in every part, and the editor is accessible."""
    node.put("taken", "v", keyspace="new")
    browser.go_to("keyspace=new")
    browser("page.click('#new')")
    submit(browser, "already exists", key="taken", value=MARKUP)
    submit(browser, "Created", key=MARKUP)
    assert [it.value for it in node.scan(keyspace="new")] == [MARKUP.encode(), b"v"]
    node.put(MARKUP, MARKUP * 2, keyspace="new")
    for part in ("#editor-title", "#keys", "#tree", "#newer-value"):
        browser.wait_for_text(part, MARKUP.partition("/")[0])
    assert browser.texts("img") == []
    check_layout(browser)
    browser("page.click('#reload')")
    browser("page.locator('#editor').waitFor()")
    delete(browser, f"Deleted {MARKUP}")
    assert node.get(MARKUP, keyspace="new") is None


def test_saving_keeps_every_byte(browser: Browser, node: Client) -> None:
    """Keys that URLs would change, and values that text areas would change, survive an edit."""
    values = {
        b"..": "\ufeffa\r\né\r\n".encode(),
        "a+b &%41#?é".encode(): b"mixed\r\nendings\n\r",
        b"empty": b"",
        b"\xff\x00": bytes(range(256)),
    }
    node.put_many(values.items(), keyspace="bytes")
    for key in values:
        open_key(browser, key, "bytes")
        submit(browser, "Saved")
    assert {it.key: it.value for it in node.scan(keyspace="bytes")} == values
    submit(browser, "two hexadecimal digits", value="0 f")
    submit(browser, "Saved", value="00 FE")
    assert node.get(b"\xff\x00", keyspace="bytes").value == b"\x00\xfe"


def test_ttl_changes_only_on_request(browser: Browser, node: Client) -> None:
    """An edit keeps the TTL unless the user enters another."""
    node.call("kv.put", key="session", value="v", ttl_ms=HOUR_MS)
    open_key(browser, "session")
    submit(browser, "as a duration", ttl="soon")
    for ttl, hours in (("", 1), (" 2 H", 2), ("never", 0)):
        submit(browser, "Saved", value="w", ttl=ttl)
        assert round((node.call("kv.get", key="session")["expires_in_ms"] or 0) / HOUR_MS) == hours


@pytest.mark.parametrize("keyspace", ["default", "sharded"])
def test_counters_and_collections_are_not_overwritten(browser: Browser, node: Client, keyspace: str) -> None:
    """A counter is incremented. A collection is only shown, and is not deleted after it has gained a member."""
    node.call("kv.incr", key="visits", by=-3, keyspace=keyspace)
    open_key(browser, "visits", keyspace)
    node.call("kv.incr", key="visits", by=10, keyspace=keyspace)
    submit(browser, "Added 5", amount="5")
    assert node.get("visits", keyspace=keyspace).value == b"12"

    collection = {"key": "cart", "type": "hash", "keyspace": keyspace}
    node.call("kv.put_members", **collection, members=[{"name": MARKUP, "value": "2"}])
    open_key(browser, "cart", keyspace)
    assert (browser.texts("#collection code"), browser.texts("#save")) == ([MARKUP], [])
    node.call("kv.put_members", **collection, members=[{"name": "pear", "value": "1"}])
    delete(browser, "has changed")


def test_locks_and_services_are_shown_but_not_edited(browser: Browser, node: Client) -> None:
    """A lock's key is internal and read-only, and an edit cannot make a registration permanent."""
    node.call("lock.acquire", name=MARKUP, ttl_ms=HOUR_MS)
    with node.register("backends/web", MARKUP):
        browser.reload()
        browser.wait_for_text("#locks", MARKUP)
        browser.wait_for_text("#services", MARKUP)
        open_key(browser, "backends/web")
        assert browser.texts("#actions button") == ["Close", "Delete"]
    open_key(browser, MARKUP, "locks")
    assert browser.texts("#actions button") == ["Close"]
    assert browser("page.locator('#keyspace optgroup option').allTextContents()") == ["locks"]


def test_an_instance_is_shown_with_its_reason_as_text(browser: Browser, node: Client) -> None:
    """A failing instance has its address, state and reason, and markup in the reason stays text."""
    with node.register("services/web/1", json.dumps({"port": 80, "state": "failing", "reason": MARKUP})):
        browser.reload()
        browser.wait_for_text("#services", MARKUP)
        assert browser.texts("#services .line > *") == ["web", "127.0.0.1:80", "failing"]


def test_tree_is_paged(browser: Browser, node: Client) -> None:
    """The next page of a wide level replaces the first."""
    node.put_many(((f"user:{it:03}:name", "v") for it in range(DASHBOARD_SCANS_MAX + 1)), keyspace="wide")
    browser.go_to("keyspace=wide&prefix=user:")
    browser("page.click('#tree button')")
    wait_until(lambda: browser.texts("#tree a") == ["All keys", "user:", f"{DASHBOARD_SCANS_MAX:03}:"])


def test_user_works_within_prefix_grants(
    site: tuple[HttpClient, Browser], browser: Browser, node: Client
) -> None:
    """A user with only prefix grants edits there without any denial, and sees no more than the grants cover."""
    node.put_many([("mine/flag", "off"), ("shared/motd", "hello"), ("secret/k", "hidden")], keyspace="team")
    shared = "read --keyspace team --prefix shared/"
    password = add_user(node, "ann", "write --keyspace team --prefix mine/", shared)
    try:
        browser.visit(site[0].port, {"authorization": f"Bearer {password}"})
        browser.wait_for_text("#logins", "ann")
        browser("page.click('#keys a')")
        submit(browser, "Saved", value="on")
        assert node.get("mine/flag", keyspace="team").value == b"on"
        wait_until(lambda: browser.texts("#tree a") == ["mine/", "shared/"])
        assert browser.texts("h2") == ["Keys", "Conflicts", "Registered services", "Logged in on this node"]
        assert "secret" not in browser("page.content()")
        assert "audit.denied" not in [it["event"] for it in node.call("node.log")["lines"]]
        assert browser("violations()") == []

        open_key(browser, "shared/motd", "team")
        assert browser.texts("#actions button") == ["Close"]
        node.call("user.ungrant", name="ann", **grant_params(shared))
        browser.wait_for_text("#remark", "peernode user grant ann read")
        assert browser("page.inputValue('#value')") == ""
    finally:
        browser.visit(site[0].port)
