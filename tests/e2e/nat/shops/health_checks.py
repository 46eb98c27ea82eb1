"""Waits for what the recipe's health check says."""

from ....waiting import wait_until
from ...docs.machines import explained
from .chain import Box

SENDING = "sql keep /srv/till/till.db: idle"


def await_health(box: Box) -> None:
    with explained(lambda: box.attempt("peernode health").stdout):
        wait_until(lambda: box.attempt("peernode health").returncode == 0, what="health")
