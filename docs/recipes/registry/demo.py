"""Requests go through haproxy to three machines. One of them dies, and comes back."""

import json
import os
import shutil
import signal
import socket
import sys
import time
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path
from threading import Thread
from urllib.request import urlopen

from stage import PATIENCE_S, PEERNODE, Program, check, command, nodes, program, reserve_port, until

RATE = 200
ALL = {"n1", "n2", "n3"}
answers: list[tuple[float, str]] = []
"""The time of each response and the name of its backend, which is empty if the request failed."""


def ask() -> str:
    try:
        with urlopen(f"http://127.0.0.1:{port}", timeout=PATIENCE_S) as answer:
            return str(answer.read().decode())
    except OSError, HTTPException:
        return ""


def ask_on() -> None:
    next_s = time.monotonic()
    while True:
        name = ask()
        answers.append((time.monotonic(), name))
        next_s += 1 / RATE
        time.sleep(max(0, next_s - time.monotonic()))


def answering() -> set[str]:
    """Return the backends that have responded recently."""
    return {name for _, name in answers[-RATE // 4 :]}


def failed() -> list[float]:
    return [at_s for at_s, name in answers if not name]


def listens() -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


os.environ["PATH"] = f"{Path(PEERNODE).parent}:{os.environ['PATH']}:/usr/sbin"
if not shutil.which("haproxy"):
    sys.exit("this recipe requires haproxy: apt-get install haproxy")
port = reserve_port()

with nodes(3) as home, ExitStack() as stack:

    def backend(name: str) -> Program:
        (site := home / f"site-{name}").mkdir(exist_ok=True)
        (site / "index.html").write_text(name)
        own = reserve_port()
        options = ("--service", "web", "--port", own, "--check", f"http://127.0.0.1:{own}/")
        serve = (sys.executable, "-m", "http.server", own, "--bind", "127.0.0.1", "--directory", site)
        return stack.enter_context(program(PEERNODE, "register", *options, "--", *serve, PEERNODE_NODE=name))

    backends = {name: backend(name) for name in ALL}
    (home / "backends.cfg").write_text("backend registered\n")
    files = ("-f", "haproxy.cfg", "-f", home / "backends.cfg", "-p", home / "haproxy.pid")
    stack.enter_context(program("haproxy", "-W", *files, PORT=port))
    until(listens, "haproxy accepts connections")
    watch = (PEERNODE, "watch", "services/web/", "--settle", "50ms", "--", "./write-config", home)
    stack.enter_context(program(*watch, PEERNODE_NODE="n1"))
    until(lambda: {ask() for _ in ALL} == ALL, "all backends are registered")

    Thread(target=ask_on, daemon=True).start()
    until(lambda: len(answers) > RATE and answering() == ALL, "all backends get requests")
    check(not failed(), "no request fails before n3 is killed")
    print(f"{RATE} requests per second go through haproxy to the backends on n1, n2 and n3.")

    running = json.loads(command("cluster", "status", "--json"))["nodes"]
    died_s = time.monotonic()
    os.kill(next(node["pid"] for node in running if node["name"] == "n3"), signal.SIGKILL)
    backends["n3"].kill()
    until(lambda: answering() == ALL - {"n3"}, "haproxy uses only the other backends")
    errors = failed()
    lasted_s = max(errors, default=died_s) - died_s
    print(f"n3 and its backend are killed: {len(errors)} requests fail, the last after {lasted_s:.1f} s.")

    command("cluster", "up")
    backend("n3")
    until(lambda: answering() == ALL, "the backend gets requests again")
    check(len(failed()) == len(errors), "no request fails when haproxy is reloaded")
    print("n3 and its backend restart and receive requests again. No more requests fail.")

    backends["n2"].kill()
    until(lambda: answering() == ALL - {"n2"}, "haproxy uses only the other backends")
    print("The backend on n2 crashes while its node stays up, and haproxy stops using it.")
