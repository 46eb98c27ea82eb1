"""Tests of how the dashboard's editor guards against mistakes: the warning about JSON, and undo."""

import json

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import Browser, check_layout, delete, open_key, submit

pytestmark = pytest.mark.timeout(INSTALL_S_MAX + 120)
HOUR_MS = 3_600_000
BINARY = bytes(range(256))


def undo(browser: Browser, outcome: str = "Undid") -> None:
    browser("page.press('#undo', 'Enter')")
    browser.wait_for_text("#outcome", outcome)


@pytest.mark.long
def test_broken_json_is_saved_only_after_a_warning(browser: Browser, node: Client) -> None:
    """The warning gives the position of the mistake, and puts the cursor there. Other values cause no warning."""
    valid = '\ufeff{\r\n  "a": 1\r\n}'.encode()
    node.put_many([("json", valid), ("number", "30")])
    open_key(browser, "json")
    for text, position in {
        "": "line 1, column 1",
        '{"a": [1, 2}': "line 1, column 12",
        '{"a": "b\\x"}': "line 1, column 9",
        '{"a": 1} x': "line 1, column 10",
        '{\n  "a": 1,\n}': "line 3, column 1",
    }.items():
        browser(f"page.fill('#value', {json.dumps(text)})")
        browser.press("Control+Enter")
        browser.wait_for_text("#question", position)
    check_layout(browser)
    browser.press("Enter")
    assert browser("page.locator('#value:focus').evaluate((it) => it.selectionStart)") == len(text) - 1
    assert node.get("json").value == valid

    submit(browser, "Saved", value='[{"a": -1.5e3, "\\u00e9": [[], {}, null]}]')
    browser("page.fill('#value', '{')")
    browser("page.click('#save')")
    browser("page.click('#confirm')")
    browser.wait_for_text("#outcome", "Saved")
    assert node.get("json").value == b"{"
    submit(browser, "Saved", value="{{")
    open_key(browser, "number")
    submit(browser, "Saved", value="30s")


def test_json_errors_agree_with_the_browser(browser: Browser) -> None:
    """After any change of one character in a document, an error is found exactly if `JSON.parse` finds one."""
    compare = r"""async () => {
      const { jsonErrorIndex } = await import("./modules/json.js");
      const text = ' {"a\\n\\u00e9": [0, -1.5e+3, true, null, {}], "": {"b": [[]]}}\n';
      const edits = [...text].flatMap((_, at) => ["", ...'{}[],:"\\0e.- \n\xa0'].flatMap((it) =>
        [0, 1].map((cut) => text.slice(0, at) + it + text.slice(at + cut))));
      const isValid = (it) => { try { JSON.parse(it); return true; } catch { return false; } };
      return edits.filter((it) => isValid(it) !== (jsonErrorIndex(it) === null));
    }"""
    assert browser(f"page.evaluate({compare})") == []


@pytest.mark.long
@pytest.mark.parametrize("keyspace", ["default", "voted", "primary", "sharded", "manual"])
def test_undo_goes_back_through_delete_save_and_create(browser: Browser, node: Client, keyspace: str) -> None:
    """Each undo restores the exact bytes, and the last one removes the new key."""
    browser.go_to(f"keyspace={keyspace}&prefix=undo")
    browser("page.click('#new')")
    browser("page.selectOption('#format', 'hex')")
    submit(browser, "Created", value=BINARY.hex())
    submit(browser, "Saved", value="")
    delete(browser, "Deleted")
    browser.press("Tab")
    assert browser.texts(":focus") == [f"Undo deleting undo in {keyspace}".removesuffix(" in default")]
    for value in (b"", BINARY):
        undo(browser)
        assert node.get("undo", keyspace=keyspace).value == value
    undo(browser)
    assert node.get("undo", keyspace=keyspace) is None


def test_undo_restores_the_time_of_expiry(browser: Browser, node: Client) -> None:
    """A key expires when it would have, or never. A value whose time has passed is shown but not restored."""
    node.call("kv.put", key="lease", value="old", ttl_ms=3 * HOUR_MS)
    node.put("lasting", "old")

    def hours_left(key: str) -> int:
        return round((node.call("kv.get", key=key)["expires_in_ms"] or 0) / HOUR_MS)

    def let_hours_pass(hours: int) -> None:
        browser(
            f"page.evaluate(() => {{ const now = Date.now; Date.now = () => now() + {hours * HOUR_MS}; }})"
        )

    open_key(browser, "lasting")
    submit(browser, "Saved", ttl="1h")
    undo(browser)
    assert hours_left("lasting") == 0

    open_key(browser, "lease")
    delete(browser, "Deleted")
    let_hours_pass(1)
    undo(browser)
    assert hours_left("lease") == 2
    submit(browser, "Saved", value="new", ttl="never")
    let_hours_pass(3)
    undo(browser, "would have expired")
    assert (node.get("lease").value, browser.texts("#earlier pre")) == (b"new", ["old"])
    browser.reload()


@pytest.mark.parametrize("keyspace", ["default", "voted", "sharded", "manual"])
def test_undo_keeps_the_changes_of_others(browser: Browser, node: Client, keyspace: str) -> None:
    """After another client's write, undo writes nothing, and shows the value that it would have restored."""
    browser.go_to(f"keyspace={keyspace}&prefix=raced")
    browser("page.click('#new')")
    for theirs, earlier, act in (
        ("one", [], lambda: submit(browser, "Created", value="mine")),
        ("two", ["one"], lambda: submit(browser, "Saved", value="mine")),
        ("three", ["two"], lambda: delete(browser, "Deleted")),
    ):
        act()
        node.put("raced", theirs, keyspace=keyspace)
        undo(browser, "has changed")
        assert node.get("raced", keyspace=keyspace).value == theirs.encode()
        assert (browser("page.inputValue('#value')"), browser.texts("#earlier pre")) == (theirs, earlier)


def test_undo_keeps_an_increment_and_another_draft(browser: Browser, node: Client) -> None:
    """An increment counts as a change. What the user is typing for another key stays in the form."""
    node.put_many([("stock", "1"), ("draft", "")])
    open_key(browser, "stock")
    submit(browser, "Saved", value="5")
    node.incr("stock")
    open_key(browser, "draft")
    browser("page.fill('#value', 'typing')")
    undo(browser, "has changed")
    assert (node.get("stock").value, browser("page.inputValue('#value')")) == (b"6", "typing")
    check_layout(browser)


def test_no_undo_where_a_write_cannot_restore_the_key(browser: Browser, node: Client) -> None:
    """Counters, collections, ephemeral keys and first writes have no undo, and the page says so before a delete."""
    node.incr("hits")
    node.call("kv.put_members", key="tags", type="set", members=[{"name": "a"}])
    node.call("kv.put", key="here", value="v", **{"while": "connection"})
    browser.reload()
    open_key(browser, "hits")
    submit(browser, "Added")
    browser.go_to("keyspace=fww&prefix=seat")
    browser("page.click('#new')")
    submit(browser, "Created", value="anna")
    assert browser.texts("#actions button") == ["Close", "Delete"]
    for key, keyspace in (("hits", "default"), ("tags", "default"), ("here", "default"), ("seat", "fww")):
        open_key(browser, key, keyspace)
        browser("page.click('#delete')")
        browser.wait_for_text("#question", "cannot be undone")
        browser("page.click('#confirm')")
        browser.wait_for_text("#outcome", f"Deleted {key}")
    assert node.get("seat", keyspace="fww") is None
    assert browser.texts("#undo") == []


def test_undo_restores_a_key_that_a_mistaken_ttl_has_expired(browser: Browser, node: Client) -> None:
    """The key is gone because of the save that is undone, not because of another client."""
    node.put("short", "kept")
    open_key(browser, "short")
    submit(browser, "Saved", ttl="1ms")
    wait_until(lambda: node.get("short") is None)
    undo(browser)
    assert node.get("short").value == b"kept"


@pytest.mark.parametrize("keyspace", ["default", "voted"])
def test_undo_can_be_repeated_after_a_lost_response(browser: Browser, node: Client, keyspace: str) -> None:
    """The second attempt reports the success of the first, instead of blaming another client for its change."""
    node.put("lost", "old", keyspace=keyspace)
    open_key(browser, "lost", keyspace)
    submit(browser, "Saved", value="new")
    drop_response = "async (route) => { await route.fetch(); await route.abort(); }"
    browser(f"page.route('**/kv.put', {drop_response}, {{ times: 1 }}).then(() => null)")
    undo(browser, "may or may not")
    browser("errors.splice(0)")  # the browser logs the failed request
    undo(browser)
    assert node.get("lost", keyspace=keyspace).value == b"old"


def test_unsaved_text_is_kept_until_the_form_is_closed(browser: Browser, node: Client) -> None:
    """Neither opening another key nor an undo discards what was typed."""
    node.put_many([("typed", "one"), ("aside", "")])
    open_key(browser, "typed")
    submit(browser, "Saved", value="two")
    browser("page.fill('#value', 'three')")
    open_key(browser, "aside")
    open_key(browser, "typed")
    browser.wait_for_text("#outcome", "not saved")
    undo(browser)
    assert (node.get("typed").value, browser("page.inputValue('#value')")) == (b"one", "three")
    browser("page.click('#close')")
    browser.wait_for_text("#question", "Discard")
    browser("page.click('#confirm')")
    open_key(browser, "typed")
    assert browser("page.inputValue('#value')") == "one"


def test_an_added_byte_order_mark_is_a_mistake_in_json(browser: Browser, node: Client) -> None:
    """Many parsers refuse the mark, and the editor does not show it."""
    node.put("marked", "{}")
    open_key(browser, "marked")
    browser(r"page.fill('#value', '\ufeff{}')")
    browser("page.click('#save')")
    browser.wait_for_text("#question", "line 1, column 1")


def test_the_outcome_is_scrolled_into_view(browser: Browser, node: Client) -> None:
    """On a small phone, the form is taller than the screen."""
    node.put("tall", "line\n" * 20)
    size = browser("page.viewportSize()")
    browser("page.setViewportSize({width: 320, height: 480})")
    open_key(browser, "tall")
    submit(browser, "Saved")
    assert (
        browser("page.locator('#undo').evaluate((it) => it.getBoundingClientRect().bottom - innerHeight)") < 1
    )
    browser(f"page.setViewportSize({json.dumps(size)})")
