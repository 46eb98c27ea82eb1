"""Failure detection when another program takes over the address of a dead member."""

import socket
from collections.abc import Callable
from contextlib import closing, suppress
from threading import Thread

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.ordering import paused


def start(daemons: Daemons, number: int, cluster: str = "dev") -> list[Daemon]:
    first = daemons("a", cluster).start()
    others = [daemons(name, cluster).start("--seed", first.address) for name in "bc"[: number - 1]]
    daemons.await_links()
    return [first, *others]


def fake_ssh_server(client: socket.socket) -> None:
    """Imitate an SSH server, which sends its banner before it reads anything."""
    client.sendall(b"SSH-2.0-OpenSSH_9.2\r\n")
    client.recv(4096)


def fake_http_server(client: socket.socket) -> None:
    """Imitate a web server, which responds to any input with an HTTP error."""
    client.recv(4096)
    client.sendall(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")


def serve(address: str, handler: Callable[[socket.socket], None]) -> socket.socket:
    """Serve each connection to `address` with `handler`, until the returned listener is closed."""
    host, port = address.rsplit(":", 1)
    listener = socket.create_server((host, int(port)), reuse_port=False)

    def run() -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                with client, suppress(OSError):
                    client.settimeout(DEADLINE_S)
                    handler(client)

    Thread(target=run, daemon=True).start()
    return listener


def forget_when_down(observer: Daemon, victim: Daemon, daemons: Daemons) -> bool:
    """Wait until `observer` sees `victim` as dead, then return whether `forget` succeeds.

    In a two-node cluster, wait for the state suspect instead.
    """
    state = "dead" if len(daemons.all) > 2 else "suspect"
    wait_until(lambda: observer.state_of(victim.name) == state)
    return daemons.command("forget", victim.name, "--node", observer.name, "--cluster", "dev").returncode == 0


@pytest.mark.parametrize("answer", [fake_ssh_server, fake_http_server])
@pytest.mark.parametrize("number", [2, 3])
def test_other_server_at_dead_members_address_does_not_mask_failure(
    answer: Callable[[socket.socket], None], number: int, daemons: Daemons
) -> None:
    """A killed member is not taken for stalled because another server accepts connections on its port.

    With three nodes it is declared dead. With two, the survivor can still forget it.
    """
    observer, *_, victim = start(daemons, number)
    with paused(observer.pid):  # otherwise it could find the port closed, which proves the failure
        victim.kill()
        server = serve(victim.address, answer)
    with closing(server):
        assert forget_when_down(observer, victim, daemons)


def test_other_cluster_at_dead_members_address_does_not_mask_failure(daemons: Daemons) -> None:
    """A killed member is declared dead even if a node of another cluster takes over its port."""
    observer, *_, victim = start(daemons, 3)
    victim.kill()
    daemons("x", "other").start(listen=victim.address)
    assert forget_when_down(observer, victim, daemons)
