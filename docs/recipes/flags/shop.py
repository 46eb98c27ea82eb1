"""A web application whose page depends on a flag. Prints its port."""

import os
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import peernode

WORKERS = 3

# Connect to the daemon on this machine. Each forked worker gets its own connection.
node = peernode.connect_sync(timeout_s=0.5)
last_known: dict[str, bool] = {}


def is_on(flag: str) -> bool:
    """Read a flag from the local daemon. This takes about 0.1 ms, so call it on every request."""
    with suppress(peernode.PeernodeError):  # While the daemon restarts, use the last known value.
        found = node.get(f"flags/{flag}")
        last_known[flag] = found is not None and found.value == b"on"
    return last_known.get(flag, False)


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        page = f"{'dark' if is_on('dark-mode') else 'light'} page of worker {os.getpid()}"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(page.encode())

    def log_message(self, *_: object) -> None:
        """Suppress the access log."""


server = HTTPServer(("127.0.0.1", 0), Shop)
print(server.server_port, flush=True)
for _ in range(WORKERS - 1):  # As in gunicorn, all workers accept connections on one socket.
    if os.fork() == 0:
        break
server.serve_forever()
