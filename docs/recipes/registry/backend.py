"""A small HTTP service that registers itself with the node of its machine: backend.py NAME answers with its name."""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import peernode


class Backend(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())

    def log_message(self, *_: object) -> None:
        """Suppress the access log."""


server = ThreadingHTTPServer(("127.0.0.1", 0), Backend)  # Listen before registering the address.
key = f"backends/127.0.0.1:{server.server_port}"
with peernode.connect_sync(reconnect_s=float("inf")) as node, node.register(key, sys.argv[1]):
    server.serve_forever()
