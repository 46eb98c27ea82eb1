"""Regenerate the screenshots in docs/pictures/, and print how quickly the dashboard reacts.

python -m tests.e2e.http.pictures
"""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from ...soak.store_growth import sleep_until, timed
from ..access.users import add_user
from ..harness.daemons import Daemons, cut, daemons_in, environment
from .browser import Browser, browser_at, check_layout, submit, write_concurrently
from .http_client import HttpClient

PICTURES = Path(__file__).parents[3] / "docs" / "pictures"
NAMES = ("office", "hall-1", "hall-2", "gate", "lab")
KEYS = {
    "config/log-level": "info",
    "config/hall-1/belt": '{"speed": 1.2, "unit": "m/s"}',
    "config/hall-2/belt": '{"speed": 0.8, "unit": "m/s"}',
    "config/opens": "05:30",
    "config/ntp-server": "time.example.net",
    "config/shift": '{"begins": "05:00", "lines": 3}',
    "flags/new-labels": "on",
    "flags/night-mode": "off",
    "flags/remote-stop": "on",
    "flags/hall-1/fast-belt": "on",
    "flags/hall-2/fast-belt": "off",
}
SERVICES = {"services/scanner": "10.0.4.17:8080", "services/printer": "10.0.4.23:631"}
BUSY_S = 60
WIDTH = 1440


@contextmanager
def running_clients(daemons: Daemons) -> Iterator[None]:
    """Hold a lock, register services, synchronize a directory, and keep a user logged in."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(it.connect()) for it in daemons.all[:3]]
        nodes[0].create_keyspace("locks", "coordinated", voters=NAMES[:3])
        nodes[0].call("lock.acquire", name="nightly-report", ttl_ms=600_000)
        for node, (key, address) in zip(nodes[1:], SERVICES.items(), strict=True):
            stack.enter_context(node.register(key, address))
        nodes[0].call("auth.login", password=add_user(nodes[0], "packing", "read --keyspace default"))
        (labels := daemons.home / "labels").mkdir()
        for name in ("box.zpl", "pallet.zpl"):
            (labels / name).write_text(name)
        command = [sys.executable, "-P", "-m", "peernode", "--node", NAMES[1], "files", labels]
        stack.callback(
            stack.enter_context(subprocess.Popen(command, env=environment(daemons.home))).terminate
        )
        yield


def screenshot(browser: Browser, name: str, scheme: str, size: tuple[int, int], scroll: str) -> None:
    browser(f"page.emulateMedia({{colorScheme: '{scheme}'}})")
    browser(f"page.setViewportSize({{width: {size[0]}, height: {size[1]}}})")
    browser(f"page.evaluate(() => {{ document.activeElement.blur(); {scroll}; }})")
    browser(f"page.screenshot({{path: {json.dumps(str(PICTURES / f'{name}.png'))}}}).then(() => null)")


def take_screenshots(daemons: Daemons) -> None:
    all_daemons = [daemons(name) for name in NAMES]
    web, random = HttpClient(all_daemons[0]), Random(1)
    for daemon in all_daemons:
        cut(daemon)
        daemon.start(*(web.options if daemon is web.daemon else ("--seed", web.daemon.address)))
    daemons.await_links()
    with web.daemon.connect() as node:
        password = add_user(node, "anna", "write --all-keyspaces", "admin --status", "read --topics ''")
    with running_clients(daemons), browser_at(web.port) as browser, all_daemons[2].connect() as node:
        write_concurrently("belt/speed", {all_daemons[0]: "1.2 m/s", all_daemons[1]: "0.8 m/s"}, all_daemons)
        node.put_many(KEYS.items())
        node.put_many((f"pallets/{it:04}", "shipped") for it in range(2400))
        browser(f"page.setExtraHTTPHeaders({{authorization: 'Bearer {password}'}})")
        browser.wait_for_text("#verdict", "Healthy")
        live_s = timed(
            lambda: (browser("page.reload().then(() => null)"), browser.wait_for_text("#link", "live"))
        )
        browser.go_to("keyspace=default&prefix=config/&key=config/shift")
        submit(browser, "Saved", value=json.dumps({"begins": "06:00", "lines": 3}, indent=2))
        check_layout(browser)
        browser(f"page.setViewportSize({{width: {WIDTH}, height: 800}})")
        for _ in range(4 * BUSY_S):
            next_s, scales = time.monotonic() + 0.25, range(random.randrange(10, 40))
            node.put_many((f"sensors/scale-{it}", f"{random.uniform(11, 13):.2f} kg") for it in scales)
            for _ in range(random.randrange(4)):
                node.publish("pallet.full", f"line {random.randint(1, 3)}")
            sleep_until(next_s)
        browser.wait_for_text("#ring-legend", "10 links reported by 5 of 5")
        height = browser("page.locator('#browser').evaluate((it) => it.offsetTop + it.offsetHeight + 14)")
        screenshot(browser, "dashboard", "light", (WIDTH, height), "scrollTo(0, 0)")
        browser("page.fill('#value', (await page.inputValue('#value')).replace('3', '4,'))")
        browser("page.click('#save')")
        screenshot(
            browser,
            "dashboard-phone",
            "dark",
            (390, 700),
            "document.querySelector('#details').scrollIntoView()",
        )
        dead_s = timed(lambda: (all_daemons[-1].kill(), browser.wait_for_text("#members .dead", "dead")))
    print(f"live {live_s:.2f} s after it was asked for; a killed node is shown as dead after {dead_s:.2f} s")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="pn-") as home, daemons_in(Path(home)) as made:
        take_screenshots(made)
