"""The shop under gunicorn. It starts before its daemon, which is later killed."""

import json
import sys
from importlib.util import find_spec
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from stage import PATIENCE_S, check, command, nodes, program, reserve_port, until

if not (find_spec("fastapi") and find_spec("gunicorn")):
    sys.exit("this recipe requires FastAPI and gunicorn: .venv/bin/pip install fastapi gunicorn")

address = f"127.0.0.1:{reserve_port()}"
options = ("--worker-class", "asgi", "--workers", "2", "--no-control-socket", "--bind", address)


def send(method: str, path: str) -> tuple[int, Any]:
    request = Request(f"http://{address}{path}", method=method)
    try:
        response = build_opener(ProxyHandler({})).open(request, timeout=PATIENCE_S)
    except HTTPError as refusal:
        response = refusal
    with response:
        return response.status, json.load(response)


def order(order_id: int) -> int:
    return send("PUT", f"/orders/{order_id}?item=tea")[0]


def banner() -> str:
    return str(send("GET", "/")[1]["banner"])


with nodes(3):
    command("keyspace", "create", "shop", "--policy", "coordinated", "--node", "n2")
    command("set", "-k", "shop", "stock/tea", "5", "--node", "n2")
    command("set", "config/banner", "Sale", "--node", "n2")
    command("cluster", "kill", "n1")
    with program(sys.executable, "-m", "gunicorn", "webshop:app", *options, PEERNODE_NODE="n1") as server:
        server.line("Listening at")
        print(f"The shop starts without its daemon: the banner is {banner()!r}, and order 1 gets {order(1)}.")

        command("cluster", "restart", "n1")
        until(lambda: all(banner() == "Sale" for _ in range(100)), "every worker has the configuration")
        until(lambda: order(1) == 200, "the order succeeds")
        print("The daemon starts: the banner is 'Sale', and order 1 gets 200.")

        command("cluster", "kill", "n1")
        print(f"The daemon is killed: the banner is {banner()!r}, and order 2 gets {order(2)}.")

        command("cluster", "restart", "n1")
        until(lambda: order(1) == order(2) == 200, "both orders succeed")
        stock = int(command("get", "-k", "shop", "stock/tea", "--node", "n2"))
        print(f"The daemon returns, and both orders are repeated: {stock} of 5 items are left.")
        check(server.output.read_text().count("Booting worker") == 2, "no worker was restarted")
