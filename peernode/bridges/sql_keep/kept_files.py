"""Finds out whether a path is a database of `sql keep`, and in which keyspace, without opening that database."""

from contextlib import suppress
from pathlib import Path

from ...bridge_reports import SENDS, Report
from ...client import Client, NotAllowed
from ..main_loop import own_name, read_reports
from .copies.standby import keyspace_of
from .shared.sender_state import SenderFiles


def keyspace_of_file(node: Client, path: Path) -> str | None:
    """Return the keyspace in which the node's cluster replicates the file at a resolved path, if it does."""
    cluster_id = node.status()["cluster_id"]
    if report := running_sender(node, path):
        return str(report["keyspace"])
    if state := SenderFiles(path).load():
        cluster, _, keyspace = state.of.partition(" ")
        if cluster == cluster_id:
            return keyspace
    return keyspace_of(path, cluster_id)


def running_sender(node: Client, path: Path) -> Report | None:
    """Return the status report of the `sql keep --send-only` of this file on this node, or None.

    It also finds one that runs with another user's home.
    """
    with suppress(NotAllowed):
        wanted = own_name(node), str(path), SENDS
        for report in read_reports(node, "keep"):
            if (report["node"], report["place"], report["role"]) == wanted:
                return report
    return None
