"""Checks that the cluster becomes healthy and its replicas converge after all faults have been healed."""

import time
from collections.abc import Callable, Iterator, Sequence

from peernode.client import Client, PeernodeError

from ..e2e.harness.clusters import Cluster
from ..waiting import wait_until

RECOVERY_TIMEOUT_S = 60.0


def await_healthy(cluster: Cluster, names: Sequence[str], intervene: Callable[[], None]) -> list[str]:
    """Wait until the cluster is healthy, and return the problems that remain at the timeout.

    Meanwhile `intervene` is called to perform the repairs that require an operator.
    """
    until_s = time.monotonic() + RECOVERY_TIMEOUT_S
    problems: list[str] = []

    def is_over() -> bool:
        problems[:] = cluster_problems(cluster, names)
        if problems and not any("links" in problem for problem in problems):
            intervene()
        return not problems or time.monotonic() > until_s

    wait_until(is_over, 2 * RECOVERY_TIMEOUT_S)
    return [f"not well after {RECOVERY_TIMEOUT_S:g} s: {problem}" for problem in problems]


def cluster_problems(cluster: Cluster, names: Sequence[str]) -> list[str]:
    digests: dict[str, str] = {}
    problems: list[str] = []
    for name in names:
        try:
            with cluster.connect(name) as client:
                problems += [f"{name}: {problem}" for problem in node_problems(client, len(names))]
                digests[name] = client.status()["digest"]
        except PeernodeError as error:
            problems.append(f"{name}: {error.message}")
    if len(set(digests.values())) > 1:
        problems.append(f"digests differ: {digests}")
    return problems


def node_problems(client: Client, size: int) -> Iterator[str]:
    """Yield one node's problems: health findings, missing links, lag, lost voters, in-doubt transactions."""
    yield from client.health()["reasons"]
    links = client.status()["links"]
    if links < size - 1:
        yield f"{links} links"
    sync = client.sync_status()
    if not sync["in_sync"]:
        yield f"not in sync: {sync['peers']}"
    for keyspace in client.keyspaces():
        if gone := [voter["name"] for voter in keyspace["voters"] if not voter["has_store"]]:
            yield f"{keyspace['name']} has lost the voters {gone}"
    for transaction in client.transactions():
        yield f"in doubt: {transaction['txid']}"


def contents(
    cluster: Cluster, names: Sequence[str], keyspace: str | None = None
) -> dict[str, dict[str, str]]:
    """Return the keys and values that each node has in a keyspace, by node name."""
    by_node: dict[str, dict[str, str]] = {}
    for name in names:
        with cluster.connect(name) as client:
            items = client.scan(keyspace=keyspace)
            by_node[name] = {item.key.decode(): item.value.decode() for item in items}
    return by_node
