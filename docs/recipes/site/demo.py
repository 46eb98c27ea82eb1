"""Django's admin site on three machines. The one that serves it is killed while a user is adding data."""

import shutil
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPException
from http.cookiejar import CookieJar
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from stage import PATIENCE_S, PEERNODE, check, command, nodes, program, reserve_port, until

if find_spec("django") is None:
    sys.exit("this recipe requires Django: .venv/bin/pip install django")

USER = (
    "from django.contrib.auth.models import User; User.objects.create_superuser('admin', password='secret')"
)
cookies = CookieJar()
browser = build_opener(ProxyHandler({}), HTTPCookieProcessor(cookies))
ports = {name: reserve_port() for name in ("n1", "n2", "n3")}


def send(path: str, **form: str) -> str:
    """Submit a form to whichever machine serves the site. Returns its name, or an empty string if none does."""
    for name, port in ports.items():
        url = f"http://127.0.0.1:{port}/admin/{path}"
        with suppress(OSError, HTTPException):
            browser.open(url, timeout=PATIENCE_S).close()
            token = next(it.value for it in cookies if it.name == "csrftoken")
            body = urlencode({**form, "csrfmiddlewaretoken": token}).encode()
            with browser.open(url, body, PATIENCE_S) as page:
                return name if "login" not in page.url and page.url != url else ""
    return ""


def groups(file: Path) -> set[str]:
    with (
        suppress(sqlite3.OperationalError),
        closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as database,
    ):
        return {name for (name,) in database.execute("SELECT name FROM auth_group")}
    return set()


with nodes(3) as home, ExitStack() as machines:
    (home / "n1").mkdir()
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", home / "n1"], check=True)
    for name in ("n2", "n3"):
        shutil.copytree(home / "n1", home / name)
    for words in (("migrate", "-v0"), ("shell", "-v0", "-c", USER)):
        subprocess.run([sys.executable, home / "n1/manage.py", *words], check=True)
    files = {name: home / name / "db.sqlite3" for name in ports}

    def start(name: str):
        serve = (sys.executable, home / name / "manage.py", "runserver", "--noreload", ports[name])
        return machines.enter_context(
            program(PEERNODE, "sql", "keep", files[name], "--", *serve, PEERNODE_NODE=name)
        )

    n1 = start("n1")
    n1.line("n1 writes")
    for other in [start("n2"), start("n3")]:
        other.line("copy of n1")
    until(lambda: send("login/?next=/admin/", username="admin", password="secret"), "the site is served")
    print("n1 serves the site. A user logs in and keeps adding groups.")

    confirmed: dict[str, str] = {}
    is_over = threading.Event()

    def work() -> None:
        for number in count():
            if server := send("auth/group/add/", name=f"group {number}"):
                confirmed[f"group {number}"] = server
            if is_over.wait(0 if server else 0.05):
                return

    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    until(lambda: len(confirmed) >= 10, "groups are added")
    until(lambda: groups(files["n2"]), "the login and the first group are replicated")
    n1.kill()
    died_s = time.monotonic()
    command("cluster", "kill", "n1")
    (successor,) = until(lambda: {*confirmed.copy().values()} - {"n1"}, "another machine takes over")
    took_s = time.monotonic() - died_s
    print(
        f"n1 is killed under load, and {successor} takes over after {took_s:.1f} s. The user stays logged in."
    )

    command("cluster", "restart", "n1")
    start("n1").line(f"copy of {successor}")
    is_over.set()
    worker.join()
    until(lambda: groups(files["n1"]) == groups(files["n2"]) == groups(files["n3"]), "the replicas match")
    missing = confirmed.keys() - groups(files["n1"])
    saved = {group for file in (home / "n1").glob("*.lost-*") for group in groups(file)}
    check(missing <= saved, "every confirmed group is in the database or in a saved file")
    print(
        f"n1 rejoins as a replica. Of {len(confirmed)} confirmed groups, "
        f"{len(confirmed) - len(missing)} are on all three nodes, and {len(missing)} are in a saved file."
    )
