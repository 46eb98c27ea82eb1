"""python tcp_proxy.py LISTEN TARGET: forwards TCP connections, as the port forwarder of a rootless container does."""

import socket
import sys
from contextlib import suppress
from threading import Thread


def address_of(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)


def copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


def forward(client: socket.socket, target: tuple[str, int]) -> None:
    with client, suppress(OSError), socket.create_connection(target) as server:
        answers = Thread(target=copy, args=(server, client))
        answers.start()
        copy(client, server)
        answers.join()


if __name__ == "__main__":
    listener = socket.create_server(address_of(sys.argv[1]))
    while True:
        Thread(target=forward, args=(listener.accept()[0], address_of(sys.argv[2]))).start()
