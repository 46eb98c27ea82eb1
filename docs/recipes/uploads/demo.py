"""An application with a database and uploads in one directory. Its machine is killed while a file is not yet sent."""

import json
import signal
import sqlite3
import sys
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException

from stage import PATIENCE_S, PEERNODE, Program, check, command, nodes, program, reserve_port, until

ports = {name: reserve_port() for name in ("n1", "n2", "n3")}


def request(method: str, title: str, body: bytes | None = None) -> tuple[str, int, bytes] | None:
    """Send a request to whichever machine runs the application. Returns its name, the status and the content."""
    for name, port in ports.items():
        with (
            suppress(OSError, HTTPException),
            closing(HTTPConnection("127.0.0.1", port, PATIENCE_S)) as server,
        ):
            server.request(method, title, body)
            response = server.getresponse()
            return name, response.status, response.read()
    return None


def upload(title: str) -> None:
    check(until(lambda: request("PUT", title, title.encode()), "the application runs")[1] == 201, "it stores")


def download(title: str) -> tuple[str, int, bytes]:
    return until(lambda: request("GET", title), "the application runs")


with nodes(3) as home, ExitStack() as machines:

    def start(name: str) -> tuple[Program, Program]:
        (data := home / name).mkdir(exist_ok=True)
        serve = (sys.executable, "app.py", data, ports[name])
        keep = program(PEERNODE, "sql", "keep", data / "app.db", "--", *serve, PEERNODE_NODE=name)
        files = program(PEERNODE, "files", data, PEERNODE_NODE=name)
        return machines.enter_context(keep), machines.enter_context(files)

    def count(name: str) -> tuple[int, int]:
        """Return the number of rows and of uploaded files on a machine."""
        address = f"file:{home / name}/app.db?mode=ro"
        with suppress(sqlite3.OperationalError), closing(sqlite3.connect(address, uri=True)) as database:
            ((rows,),) = database.execute("SELECT count(*) FROM upload")
            return rows, len([*(home / name).glob("upload-*")])
        return 0, 0

    def is_equal() -> bool:
        directories = json.loads(command("files", "status", "--json", "--node", "n1"))
        return [(it["equal"], it["databases"]) for it in directories] == [(True, ["app.db"])] * 3

    (home / "n1").mkdir()
    with closing(sqlite3.connect(home / "n1/app.db")) as first:
        first.execute("CREATE TABLE upload (title text PRIMARY KEY, file text NOT NULL)")
    keep, files = start("n1")
    keep.line("n1 writes")
    for other, _ in [start("n2"), start("n3")]:
        other.line("copy of n1")
    upload("/early")
    until(lambda: count("n2") == count("n3") == (1, 1), "the row and the file are replicated")
    print("n1 runs the application. The first upload reaches n2 and n3, as a row and as a file.")

    files.process.send_signal(signal.SIGSTOP)  # This prolongs the moment in which only the row has been sent.
    upload("/late")
    until(lambda: count("n2") == count("n3") == (2, 1), "the second row is replicated")
    keep.kill()
    files.kill()
    command("cluster", "kill", "n1")
    print("n1 is killed after it has sent the row of a second upload, but not the file.")

    until(lambda: download("/early")[0] != "n1", "another machine takes over")
    successor, *early = download("/early")
    check(early == [200, b"/early"] and download("/late")[1] == 503, "only the second upload is missing")
    upload("/new")
    print(
        f"{successor} takes over. It serves the first upload, answers 503 for the second, and accepts a third."
    )

    command("cluster", "restart", "n1")
    start("n1")
    until(lambda: download("/late")[1:] == (200, b"/late"), "the second file arrives")
    until(lambda: all(count(name) == (3, 3) for name in ports), "all machines have everything")
    until(is_equal, "the directories are equal, apart from the database")
    print("n1 returns and sends the missing file. All three machines have 3 rows and 3 files.")
