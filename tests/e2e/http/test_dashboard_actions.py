"""The dashboard acts once, acts only on what it has shown, and loses neither drafts nor events."""

import json
from collections.abc import Iterator

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, cut
from ..harness.ordering import await_first_syncs
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import MARKUP, Browser, check_layout, delete, open_key, submit
from .http_client import HttpClient

pytestmark = pytest.mark.timeout(INSTALL_S_MAX + 120)


@pytest.fixture(autouse=True)
def fresh_page(site: tuple[HttpClient, Browser], node: Client) -> Iterator[None]:
    site[1].visit(site[0].port)
    yield
    for key, siblings in conflicts(node).items():
        node.call("kv.resolve", keyspace="manual", key=key, value=siblings[0] or b"")


def add_versions(node: Client, key: str, *values: str) -> None:
    for value in values:
        node.call("kv.put", keyspace="manual", key=key, value=value, context="")


def conflicts(node: Client) -> dict[bytes, list[bytes]]:
    items = node.call("kv.conflicts", keyspace="manual")["items"]
    return {it["key"]: [sibling["value"] for sibling in it["siblings"]] for it in items}


def set_hidden(browser: Browser, is_hidden: bool) -> None:
    """Hide or show the tab. A hidden page does not poll."""
    browser(f"""page.evaluate(() => {{
      Object.defineProperty(document, 'hidden', {{ value: {json.dumps(is_hidden)}, configurable: true }});
      document.dispatchEvent(new Event('visibilitychange', {{ bubbles: true }}));
    }})""")


def click_again(browser: Browser, selector: str) -> int:
    """Send the second click of a double click to a button that is ready, and return how many requests that begins."""
    browser(f"page.locator('{selector}').first().hover()")
    browser("""page.evaluate(() => {
      const send = fetch;
      window.requests = 0;
      window.fetch = (...it) => ((requests += ['click', 'submit'].includes(window.event?.type)), send(...it));
    })""")
    browser("page.mouse.down({clickCount: 2}).then(() => page.mouse.up({clickCount: 2}))")
    return browser("page.evaluate('requests')")


def test_a_double_click_resolves_one_conflict(browser: Browser, node: Client) -> None:
    """The second click does nothing, although the next conflict has moved under the pointer."""
    for key in ("first", "second"):
        add_versions(node, key, "one", "two")
    browser.wait_for_text("#conflicts", "second")
    browser("page.locator('#conflicts button').first().click()")
    wait_until(lambda: browser.texts("#conflicts strong") == ["second"])
    assert click_again(browser, "#conflicts button") == 0
    assert list(conflicts(node)) == [b"second"]


@pytest.mark.long
def test_a_double_click_writes_once(browser: Browser, node: Client) -> None:
    """That holds for Add, Save and Undo, and for a key that is held down."""
    node.incr("clicks")
    open_key(browser, "clicks")
    submit(browser, "Added")
    assert click_again(browser, "#save") == 0
    node.put("twice", "0")
    open_key(browser, "twice")
    for value in "123":
        submit(browser, "Saved", value=value)
    assert (click_again(browser, "#save"), click_again(browser, "#undo")) == (0, 0)
    browser("page.focus('#undo').then(() => page.keyboard.down('Enter'))")
    browser.wait_for_text("#outcome", "Undid")
    browser(
        "page.focus('#undo').then(() => page.keyboard.down('Enter')).then(() => page.keyboard.up('Enter'))"
    )
    assert browser.texts("#outcome") == ["Undid saving twice."]
    assert (node.get("clicks").value, node.get("twice").value) == (b"2", b"2")


@pytest.mark.long
def test_a_row_that_has_just_moved_ignores_the_pointer(browser: Browser, node: Client) -> None:
    """When another client resolves a conflict, a click that was aimed at it cannot hit the next one."""
    for key in ("aimed", "behind"):
        add_versions(node, key, "one", "two")
    browser.wait_for_text("#conflicts", "behind")
    browser("page.locator('#conflicts button').first().hover()")
    browser("""page.evaluate(() => { window.pointerEvents = new Promise((done) => new MutationObserver(() =>
      done(getComputedStyle(document.querySelector('#conflicts button')).pointerEvents)
    ).observe(document.getElementById('conflicts'), { childList: true, subtree: true })); })""")
    node.call("kv.resolve", keyspace="manual", key="aimed", value="settled")
    assert browser("page.evaluate('pointerEvents')") == "none"


@pytest.mark.long
@pytest.mark.parametrize("arrives", ["before the click", "before the write"])
def test_keep_spares_a_version_that_was_not_shown(browser: Browser, node: Client, arrives: str) -> None:
    """The page refuses if it notices the version, and otherwise replaces only those that it has shown."""
    add_versions(node, arrives, "one", "two")
    browser.wait_for_text("#conflicts", arrives)
    set_hidden(browser, True)
    if arrives == "before the click":
        add_versions(node, arrives, "unseen")
        browser("page.locator('#conflicts button').first().click()")
        browser.wait_for_text("#settled", " ")
        assert conflicts(node) == {arrives.encode(): [b"one", b"two", b"unseen"]}
        return
    hold = "(done) => page.route('**/kv.resolve', done, { times: 1 })"
    browser(f"void (page.held = new Promise({hold}))")
    browser("page.locator('#conflicts button').first().click().then(() => page.held).then(() => null)")
    add_versions(node, arrives, "unseen")
    browser("page.held.then((route) => route.continue())")
    browser.wait_for_text("#settled", "Kept")
    assert conflicts(node) == {arrives.encode(): [b"unseen", b"one"]}


@pytest.mark.long
@pytest.mark.parametrize("repeats", [20, 20_000], ids=["long", "too large to list"])
def test_versions_are_whole_and_their_differences_marked(
    browser: Browser, node: Client, repeats: int
) -> None:
    """Only the words that differ are marked, wherever they are."""
    documents = [
        json.dumps({"padding": "same words " * repeats, "port": port, "host": "db", "mode": mode})
        for port, mode in ((80, "on"), (443, "off"), (80, "off"))
    ]
    add_versions(node, f"document {repeats}", *documents)
    wait_until(lambda: len(browser.texts("#conflicts pre")) == len(documents))
    assert browser.texts("#conflicts pre") == documents
    assert browser.texts("#conflicts mark") == ["80", "on", "443", "off", "off"]
    check_layout(browser)


@pytest.mark.long
def test_an_edit_against_a_delete_is_explained(browser: Browser, daemons: Daemons) -> None:
    """The page says why the key is absent, and Keep brings it back."""
    web, b = HttpClient(daemons("a")), daemons("b")
    a = web.daemon
    cut(a)
    cut(b)
    web.start()
    b.start("--seed", a.address)
    await_first_syncs(a, b)
    with a.connect() as one, b.connect() as other:
        one.put("contested", "first", acks=1)
        cut(a, b)
        cut(b, a)
        one.put("contested", "edited")
        other.delete("contested")
        cut(a)
        cut(b)
        browser.visit(web.port)
        browser.wait_for_text("#conflicts", "edited")
        assert "was deleted" in browser("page.innerText('#conflicts')")
        browser("page.click('#conflicts button')")
        browser.wait_for_text("#settled", "Kept")
        assert one.get("contested").value == b"edited"


@pytest.mark.long
def test_conflicts_are_counted_paged_and_filtered(browser: Browser, node: Client) -> None:
    """The verdict mentions them, and every one can be reached."""
    keys = [f"many/{number:02}" for number in range(20)]
    for key in keys:
        add_versions(node, key, "one", "two")
    browser.reload()
    wait_until(lambda: browser.texts("#conflicts strong") == keys[:10])
    assert browser.texts("#conflicts-count") == ["20 conflicts"]
    browser.wait_for_text("#verdict", "but the keys have 20 conflicts")
    browser("page.click('#conflicts-next')")
    wait_until(lambda: browser.texts("#conflicts strong") == keys[10:])
    assert browser.texts("#conflicts-next") == []
    browser("page.fill('#conflicts-prefix', 'many/07')")
    wait_until(lambda: browser.texts("#conflicts strong") == ["many/07"])
    check_layout(browser)


@pytest.mark.long
def test_no_draft_is_lost(browser: Browser, node: Client) -> None:
    """A new key, a TTL and the edit of a key that changes meanwhile are kept and listed. Leaving the page asks."""
    node.put_many([("edited", "old"), ("other", "")])
    open_key(browser, "edited")
    browser("page.fill('#value', 'mine').then(() => page.fill('#ttl', '5m'))")
    browser("page.click('#new')")
    browser("page.fill('#key', 'unborn').then(() => page.fill('#value', 'typed'))")
    node.put("edited", "theirs")
    open_key(browser, "other")
    browser.wait_for_text("#editor-title", "other")
    assert browser.texts("#drafts button") == ["edited", "New key"]
    check_layout(browser)
    browser("page.click('#drafts button')")
    browser.wait_for_text("#newer-value", "theirs")
    assert [browser(f"page.inputValue('#{it}')") for it in ("value", "ttl")] == ["mine", "5m"]
    submit(browser, "has changed")
    browser("page.click('#drafts button')")
    submit(browser, "Created")
    assert (node.get("unborn").value, node.get("edited").value) == (b"typed", b"theirs")
    asked = "Promise.all([page.waitForEvent('dialog'), page.reload()]).then(([it]) => it.type())"
    assert browser(asked) == "beforeunload"


@pytest.mark.long
def test_many_windows_stay_up_to_date(browser: Browser, node: Client) -> None:
    """Seven windows, which is more than the browser has connections, all show new keys and events."""
    browser("""(async () => {
      for (let count = 1; count < 7; count++) await (await page.context().newPage()).goto(page.url());
    })()""")

    def all_show(selector: str, text: str) -> bool:
        texts = browser(f"Promise.all(page.context().pages().map((it) => it.innerText('{selector}')))")
        return all(text in it for it in texts)

    try:
        wait_until(lambda: all_show("#events", "No events since"))
        node.publish("to-all", "")
        node.put("a-new-key", "")
        wait_until(lambda: all_show("#events", "to-all") and all_show("#keys", "a-new-key"))
    finally:
        browser("Promise.all(page.context().pages().slice(1).map((it) => it.close()))")


@pytest.mark.long
def test_a_hidden_tab_catches_up_on_events(browser: Browser, node: Client) -> None:
    """Each event that was published meanwhile appears once, and before later ones."""
    browser.wait_for_text("#events", "No events since")
    set_hidden(browser, True)
    node.publish("meanwhile", "")
    set_hidden(browser, False)
    browser.wait_for_text("#events", "meanwhile")
    node.publish("later", "")
    browser.wait_for_text("#events", "later")
    assert browser.texts("#events code") == ["later", "meanwhile"]


@pytest.mark.long
def test_a_hidden_tab_repeats_no_change_of_a_member(browser: Browser, daemons: Daemons) -> None:
    """The events of members have no position from which a stream resumes."""
    web = HttpClient(daemons("a")).start()
    browser.visit(web.port)
    browser.wait_for_text("#events", "No events since")
    daemons("b").start("--seed", web.daemon.address)
    browser.wait_for_text("#events", "peernode.member.alive")
    with web.daemon.connect() as client:
        for topic in ("first", "second", "third"):
            set_hidden(browser, True)
            client.publish(topic, "")
            set_hidden(browser, False)
            browser.wait_for_text("#events", topic)
    assert browser.texts("#events code") == ["third", "second", "first", "peernode.member.alive"]


def test_history_restores_an_overwritten_and_a_deleted_value(browser: Browser, node: Client) -> None:
    """Each write of the page is recorded, a restore too. A value returns with its TTL, and Undo still works."""
    node.put("setting", "port 80", ttl=3600)
    open_key(browser, "setting")
    submit(browser, "Saved", value="port 8", ttl="2d")
    browser.wait_for_text("#records", "replaced")
    assert (browser.texts("#records pre"), browser.texts("#records mark")) == (["port 80"], ["80"])
    browser("page.press('#records button', 'Enter')")
    browser.wait_for_text("#outcome", "Restored")
    assert node.get("setting").value == b"port 80"
    assert 0 < node.get("setting").expires_in_ms <= 3_600_000
    delete(browser, "stays in the history")
    open_key(browser, "setting")
    wait_until(lambda: browser.texts("#records pre") == ["port 80", "port 8", "port 80"])
    browser("page.locator('#records button').nth(1).press('Enter')")
    browser.wait_for_text("#outcome", "Restored")
    assert node.get("setting").value == b"port 8"
    browser("page.press('#undo', 'Enter')")
    browser.wait_for_text("#outcome", "Undid")
    assert node.get("setting") is None


@pytest.mark.long
@pytest.mark.parametrize("keyspace", ["default", "voted", "primary"])
def test_restore_spares_a_change_that_was_not_shown(browser: Browser, node: Client, keyspace: str) -> None:
    """Nothing is written if the key has changed, or has been created, since the page read it."""
    node.put("raced", "old", keyspace=keyspace)
    node.call("kv.delete", key="raced", keyspace=keyspace, history=True)
    open_key(browser, "raced", keyspace)
    browser.wait_for_text("#records", "old")
    set_hidden(browser, True)
    for theirs in ("created", "changed"):
        node.put("raced", theirs, keyspace=keyspace)
        browser("page.click('#records button')")
        browser.wait_for_text("#outcome", "has changed")
        assert node.get("raced", keyspace=keyspace).value == theirs.encode()
        browser("page.click('#reload')")
        wait_until(lambda it=theirs: browser("page.inputValue('#value')") == it)


@pytest.mark.long
def test_recent_changes_lead_to_a_history_that_can_be_erased(browser: Browser, node: Client) -> None:
    """The list has the keys below the prefix, newest first, and markup stays text."""
    for key in ("recent/a", "elsewhere", "recent/b"):
        node.put(key, MARKUP)
        node.call("kv.put", key=key, value="new", history=True)
    browser.go_to("keyspace=default&prefix=recent/")
    browser("page.click('#changes summary')")
    wait_until(lambda: browser.texts("#change-rows a") == ["recent/b", "recent/a"])
    browser("page.click('#change-rows a')")
    browser.wait_for_text("#records", MARKUP)
    check_layout(browser)
    browser("page.click('#erase').then(() => page.click('#confirm'))")
    browser.wait_for_text("#records", "No earlier values")
    wait_until(lambda: browser.texts("#change-rows a") == ["recent/a"])


@pytest.mark.long
def test_a_reader_sees_no_history(site: tuple[HttpClient, Browser], browser: Browser, node: Client) -> None:
    """The page neither shows nor requests it without the grant to write."""
    node.put("password", "former")
    node.call("kv.put", key="password", value="current", history=True)
    password = add_user(node, "reader", "read --keyspace default")
    browser.visit(site[0].port, {"authorization": f"Bearer {password}"})
    open_key(browser, "password")
    browser.wait_for_text("#keys", "current")
    assert (browser.texts("#history"), browser.texts("#changes")) == ([], [])
    assert "audit.denied" not in [it["event"] for it in node.call("node.log")["lines"]]
