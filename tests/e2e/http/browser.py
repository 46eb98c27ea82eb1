"""Dashboard test helpers: Debian's headless Chromium driven by playwright-core, and sample conflicts."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ...waiting import wait_until
from ..harness.daemons import Daemon, cut
from ..redis.packages.installed import installed
from ..redis.servers import require_program

MARKUP = '<img src=x onerror="alert(1)">/</script>&amp;'


class Browser:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def __call__(self, expression: str) -> Any:
        """Evaluate a JavaScript expression and return its value.

        It can use Playwright's `page`, the page's `errors`, and `violations()` from the accessibility checker axe.
        """
        print(json.dumps(f"return await {expression}"), file=self._process.stdin, flush=True)
        answer = json.loads(self._process.stdout.readline())
        assert "error" not in answer, answer["error"]
        return answer.get("result")

    def wait_for_text(self, selector: str, text: str) -> None:
        """Wait until an element that matches `selector` contains `text`."""
        self(f"page.locator('{selector}', {{hasText: {json.dumps(text)}}}).first().waitFor()")

    def texts(self, selector: str) -> list[str]:
        """Return the texts of the visible elements that match `selector`."""
        return self(f"page.locator('{selector}:visible').allTextContents()")

    def visit(self, port: int, headers: dict[str, str] | None = None) -> None:
        """Open a dashboard, and send these headers with each of its requests."""
        self(f"page.goto('about:blank').then(() => page.setExtraHTTPHeaders({json.dumps(headers or {})}))")
        self(f"page.goto('http://127.0.0.1:{port}/').then(() => null)")

    def go_to(self, fragment: str) -> None:
        """Change the fragment of the dashboard's URL, and wait until the page has been notified."""
        self.wait_for_text("#link", "live")
        change = f"addEventListener('hashchange', () => done()); location.hash = {json.dumps(fragment)}"
        self(f"page.evaluate(() => new Promise((done) => {{ {change} }}))")

    def reload(self) -> None:
        self("page.reload().then(() => null)")

    def press(self, *keys: str) -> None:
        for key in keys:
            self(f"page.keyboard.press('{key}')")

    def tab_to(self, text: str) -> None:
        """Press Tab until the focused element has this text."""
        wait_until(lambda: self.press("Tab") or self.texts(":focus") == [text], what=f"the focus on {text}")


def open_key(browser: Browser, key: str | bytes, keyspace: str = "default") -> None:
    browser.go_to(f"keyspace={quote(keyspace)}&key={quote(key)}")
    browser("page.locator('#editor').waitFor()")


def submit(browser: Browser, outcome: str, **fields: str) -> None:
    for name, text in fields.items():
        browser(f"page.fill('#{name}', {json.dumps(text)})")
    browser("page.press('#save', 'Enter')")
    browser.wait_for_text("#outcome", outcome)


def delete(browser: Browser, outcome: str) -> None:
    browser("page.press('#delete', 'Enter')")
    browser("page.press('#confirm', 'Enter')")
    browser.wait_for_text("#outcome", outcome)


def check_layout(browser: Browser) -> None:
    """Check accessibility and page width, in dark mode at phone size and in light mode at desktop size."""
    for scheme, width in (("dark", 320), ("light", 1200)):
        browser(f"page.emulateMedia({{colorScheme: '{scheme}'}})")
        browser(f"page.setViewportSize({{width: {width}, height: 800}})")
        assert browser("violations()") == []
        assert browser("page.evaluate('document.documentElement.scrollWidth')") == width


@contextmanager
def browser_at(port: int) -> Iterator[Browser]:
    chromium = require_program("chromium-headless-shell", "chromium-headless-shell")
    command = ["node", Path(__file__).with_name("browser.mjs"), installed("node"), chromium]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        browser = Browser(process)
        browser.visit(port)
        yield browser


def write_concurrently(key: str, values: dict[Daemon, str], all_daemons: list[Daemon]) -> None:
    """Write concurrent versions of `key` in the keyspace `settings`, which keeps them all.

    Each writing daemon must have been started with a fault injection file.
    """
    with all_daemons[0].connect() as node:
        node.create_keyspace("settings", policy="manual")
    for daemon in values:
        with daemon.connect() as node:
            wait_until(lambda it=node: "settings" in [keyspace["name"] for keyspace in it.keyspaces()])
    for daemon in values:
        cut(daemon, *(other for other in all_daemons if other is not daemon))
    for daemon, value in values.items():
        with daemon.connect() as node:
            node.put(key, value, keyspace="settings")
    for daemon in values:
        cut(daemon)
