"""The site on three machines, each with a node, a web server and a worker. One machine is killed."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.util import find_spec
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

from stage import PATIENCE_S, PEERNODE, check, command, nodes, program, reserve_port, until

if not (find_spec("django") and find_spec("gunicorn")):
    sys.exit("this recipe requires Django and gunicorn: .venv/bin/pip install django gunicorn")

addresses = {name: f"127.0.0.1:{reserve_port()}" for name in ("n1", "n2", "n3")}
browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
SERVE = (sys.executable, "-m", "gunicorn", "django.core.wsgi:get_wsgi_application()", "--no-control-socket")


def send(machine: str, path: str, method: str = "GET") -> tuple[int, Any]:
    request = Request(f"http://{addresses[machine]}{path}", headers={"Host": "127.0.0.1"}, method=method)
    try:
        response = browser.open(request, timeout=PATIENCE_S)
    except HTTPError as refusal:
        response = refusal
    with response:
        return response.status, json.load(response) if response.status == 200 else None


def count_accepted(machines: list[str]) -> int:
    with ThreadPoolExecutor(len(machines)) as threads:
        return [*threads.map(lambda machine: send(machine, "/order", "POST")[0], machines)].count(200)


with nodes(3) as home, ExitStack() as stack:
    (outbox := home / "outbox").mkdir()
    os.environ.update(DJANGO_SETTINGS_MODULE="settings", SECRET_KEY=os.urandom(32).hex(), OUTBOX=str(outbox))
    command("keyspace", "create", "config", "--policy", "coordinated", "--node", "n1")
    servers, workers = {}, {}
    for name, address in addresses.items():
        servers[name] = stack.enter_context(program(*SERVE, "--bind", address, PEERNODE_NODE=name))
        workers[name] = stack.enter_context(
            program(sys.executable, "manage.py", "peernode_worker", PEERNODE_NODE=name)
        )
    for server in servers.values():
        server.line("Listening at")

    send("n1", "/login/ada", "POST")
    print(f"Ada logs in on n1, and n2 knows her as {send('n2', '/')[1]['user']!r}.")
    command("set", "-k", "config", "flags/sale", "true", "--node", "n3")
    until(lambda: all(send(name, "/")[1]["sale"] for name in addresses), "all machines show the sale")
    print("A flag that is set on n3 starts the sale on all machines.")
    until(lambda: len({send(name, "/catalog")[1]["edition"] for name in addresses}) == 1, "one cached page")
    print(f"She sends 6 orders to all machines at once, and {count_accepted([*addresses] * 2)} are accepted.")

    command("cluster", "kill", "n1")
    servers["n1"].kill()
    workers["n1"].kill()
    until(lambda: "n1" in command("members", "--state", "dead", "--node", "n2"), "n1 is declared dead")
    accepted = count_accepted(["n2", "n3"] * 4)
    print(
        f"n1 is killed. She stays logged in, and sends 8 more orders, of which the limit allows {accepted}."
    )
    until(lambda: len([*outbox.glob("receipt-*")]) == 10, "all receipts are sent")

    for name in ("n2", "n3"):
        command("queue", "put", "nightly", "today", "--once", "today", "--node", name)
    with program(
        PEERNODE,
        "queue",
        "work",
        "nightly",
        "--until-empty",
        "--node",
        "n3",
        "--",
        sys.executable,
        "report.py",
    ) as job:
        check(job.process.wait() == 0, "the nightly job succeeds")
    report = (outbox / "report-today").read_text().strip()
    print(f"Both other machines enqueue the nightly job, which runs once: {report}.")
