"""Lists HTTP routes, metrics and Redis commands by asking a running daemon."""

import socket
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..e2e.harness.leaves import add_leaf
from ..e2e.http.http_client import HttpClient
from ..e2e.redis.resp import RespClient, split_array
from ..e2e.redis.servers import free_port
from ..waiting import wait_until

ARGUMENT_COUNTS = range(7)
"""The numbers of arguments that are recorded for a Redis command. No command requires more."""


def ports(home: Path) -> dict[str, Any]:
    """Start a cluster in the empty directory `home`, and describe what its HTTP and Redis ports offer."""
    with daemons_in(home) as daemons:
        redis_port = free_port()
        web = HttpClient(daemons("a")).start("--redis", f"127.0.0.1:{redis_port}")
        daemons("b").start("--seed", web.daemon.address)
        commands = redis_commands(redis_port)
        populate_metrics(web.daemon)
        populate_leaf_metrics(daemons, web.daemon)
        return {"HTTP routes": routes(web), "metrics": metrics(web), "Redis commands": commands}


def routes(web: HttpClient) -> dict[str, Any]:
    """Return the parameters and media types of each route. The OpenAPI document is generated from the router."""
    return {
        f"{method.upper()} {path}": {
            "parameters": sorted(parameter["name"] for parameter in operation["parameters"]),
            "media types": sorted(operation["responses"]["200"]["content"]),
        }
        for path, operations in web.get("/openapi.json").json["paths"].items()
        for method, operation in operations.items()
    }


def populate_metrics(daemon: Daemon) -> None:
    """Give every metric a sample, because a metric without samples does not show its labels."""
    host, _, port = daemon.address.rpartition(":")
    with socket.create_connection((host, int(port))) as sock, daemon.connect() as node:
        sock.sendall(b"GET / HTTP/1.1\r\n\r\n")  # counted as a link fault
        node.create_keyspace("bank", "coordinated", voters=[daemon.name])
        wait_until(lambda: node.status()["refused"], what="a link fault")
        wait_until(lambda: node.status()["markers"] is not None, what="the count of tombstones")
        wait_until(
            lambda: any(not it["self"] and it["rtt_ms"] is not None for it in node.members()),
            what="a round-trip time",
        )


def populate_leaf_metrics(daemons: Daemons, hub: Daemon) -> None:
    """Enroll a leaf, and wait until `hub` has its summary. Do nothing on a release without leaves."""
    with hub.connect() as node:
        if "leaf.list" not in node.call("api.info")["methods"]:
            return
        add_leaf(daemons, hub, "shop")
        wait_until(
            lambda: any(it["healthy"] is not None for it in node.call("leaf.list")["items"]), what="a summary"
        )


def metrics(web: HttpClient) -> dict[str, Any]:
    """Return the type and the labels of each metric, and the values of its `state` label if it has one."""
    by_name = {}
    for family in text_string_to_metric_families(web.get("/metrics").body.decode()):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = {label for sample in family.samples for label in sample.labels}
        by_name[name] = {"type": family.type, "labels": sorted(labels)}
        if "state" in labels:
            by_name[name]["states"] = sorted({sample.labels["state"] for sample in family.samples})
    return by_name


def redis_commands(port: int) -> dict[str, list[int]]:
    """Return the numbers of arguments that each supported command and subcommand accepts."""
    with RespClient(port) as redis:
        pending = split_array(redis("COMMAND"))
    by_name = {}
    while pending:
        quoted_name, quoted_arity, *_, subcommands = split_array(pending.pop())
        name, arity = quoted_name.split()[1].decode(), int(quoted_arity[1:])
        pending += split_array(subcommands)
        if arity != -1 or is_supported(port, name):
            by_name[name] = [n for n in ARGUMENT_COUNTS if n + 1 == arity or 0 < -arity <= n + 1]
    return by_name


def is_supported(port: int, name: str) -> bool:
    """Return whether a Redis command succeeds without arguments.

    COMMAND also lists unsupported commands, as if they needed no arguments.
    """
    with RespClient(port) as redis:
        return not redis(name).startswith(b"-")
