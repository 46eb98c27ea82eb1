"""Tests of what the dashboard says about synchronized directories, in a real browser and with real bridges."""

import json
import signal
from contextlib import closing

import pytest

from ...waiting import wait_until
from ..bridges.bridge_processes import bridge_process
from ..bridges.malformed_reports import OLD_REPORTS, old_report, store, variants
from ..harness.daemons import Daemons
from ..redis.packages.installed import INSTALL_S_MAX
from .browser import browser_at, check_layout
from .http_client import HttpClient

NAME = '<img src=x onerror="alert(1)">&amp;\n.conf'
SHOWN_NAME = NAME.replace("\n", "\\x0a")
BATCH = 8
POLL_OFTEN = """page.route("**/page.js", async (route) => {
  const response = await route.fetch();
  await route.fulfill({response, body: (await response.text()).replace(/POLL_MS = \\d+/g, "POLL_MS = 200")});
}).then(() => null)"""


@pytest.mark.timeout(INSTALL_S_MAX + 120)
def test_a_directory_is_up_to_date_only_while_its_bridges_confirm_it(daemons: Daemons, tmp_path) -> None:
    """The page follows a skipped file, a suspended bridge and a lost connection, and shows names as text."""
    web, (one, two) = HttpClient(daemons("a")).start(), (tmp_path / "one", tmp_path / "two")
    one.mkdir()
    (one / NAME).write_text("text")
    options = ("--keyspace", "sites", "--max-file-size", "250KiB")
    with (
        bridge_process(daemons, "files", str(one), *options),
        bridge_process(daemons, "files", str(two), *options) as second,
        browser_at(web.port) as browser,
    ):

        def await_states(*states: str) -> None:
            def shown() -> list[str]:
                current = ["up to date" for _ in browser.texts("#bridges .chips li")]
                return sorted(browser.texts("#bridges .state") + current)

            wait_until(lambda: shown() == [*states], what=str(states))

        browser(POLL_OFTEN)
        browser.reload()
        await_states("up to date", "up to date")
        assert (two / NAME).read_text() == "text"
        browser.wait_for_text('#bridges [aria-label="Latest changes"]', f"{SHOWN_NAME} added on a")

        (one / NAME).write_bytes(bytes(300_000))
        browser.wait_for_text('#bridges [aria-label="Skipped"]', f"{SHOWN_NAME}: the file is larger")
        await_states("needs attention", "up to date")
        browser.wait_for_text("#bridges .count.suspect", "1 of 2")
        assert browser("page.locator('img').count()") == 0
        check_layout(browser)

        (one / NAME).unlink()
        await_states("up to date", "up to date")
        second.send_signal(signal.SIGSTOP)
        await_states("needs attention", "up to date")
        second.kill()
        await_states("up to date")
        assert "bridges.files" not in browser("page.innerText('#events')")
        browser("page.route('**/overview/clients*', (route) => route.abort()).then(() => null)")
        await_states("unconfirmed")
        browser("page.unroute('**/overview/clients*')")
        await_states("up to date")
        web.daemon.kill()
        await_states("unconfirmed")
        assert browser("errors") == []


@pytest.mark.long
def test_the_list_of_bridges_survives_any_report(web: HttpClient) -> None:
    """Malformed reports are left out, one of a path that is not UTF-8 is listed, and none is said to be equal."""

    def listed() -> list[dict[str, object]]:
        return web.get("/v1/overview/clients").json["bridges"]["items"]

    with web.daemon.connect() as node, closing(node.subscribe("*")) as events:
        for kind in OLD_REPORTS:
            report = old_report(kind, "k") | {"responds": True}
            for number, value in enumerate(variants(report)):
                store(node, f"{kind}/n1/{number % BATCH:016x}", value)
                if number % BATCH == BATCH - 1:
                    assert not any(it.get("equal") for it in listed())
            for number in range(BATCH):
                node.delete(f"{kind}/n1/{number:016x}", keyspace="bridges")
            store(node, f"{kind}/n1/{'0' * 16}", json.dumps(report | {"place": "/caf\udce9"}))
        assert [it["place"] for it in listed()] == ["/caf\\udce9"] * 3
        node.publish("last", "")
        assert next(iter(events)).topic == "last"
