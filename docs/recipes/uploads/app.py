"""A web application that stores uploads as files, and lists them in a SQLite database: app.py DIR PORT."""

import os
import sqlite3
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from uuid import uuid4

data = Path(sys.argv[1])
database = sqlite3.connect(data / "app.db", isolation_level=None)
database.execute("CREATE TABLE IF NOT EXISTS upload (title text PRIMARY KEY, file text NOT NULL)")


def store(title: str, content: bytes) -> None:
    file = data / f"upload-{uuid4()}"
    with file.with_suffix(".tmp").open("wb") as temporary:
        temporary.write(content)
        temporary.flush()
        os.fsync(temporary.fileno())
    file.with_suffix(".tmp").rename(file)
    database.execute("INSERT OR REPLACE INTO upload VALUES (?, ?)", (title, file.name))


def load(title: str) -> tuple[int, bytes]:
    row = database.execute("SELECT file FROM upload WHERE title = ?", (title,)).fetchone()
    if row is None:
        return 404, b"no such upload"
    try:
        return 200, (data / row[0]).read_bytes()
    except FileNotFoundError:
        return 503, b"this upload has not reached this machine yet"


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        store(self.path, self.rfile.read(int(self.headers["Content-Length"])))
        self.reply(201, b"stored")

    def do_GET(self) -> None:
        self.reply(*load(self.path))

    def reply(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


HTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()
