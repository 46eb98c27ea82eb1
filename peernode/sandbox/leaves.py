"""The leaves of a local cluster. Each has a user of its own name, who reads all prices and writes its own sales."""

import time
from collections.abc import Iterable

from ..client import Client, PeernodeError
from ..system.boot_clock import monotonic_s
from .errors import ClusterError
from .node import SandboxNode
from .process import POLL_S
from .state import SandboxState


def add_user(member: Client, name: str) -> None:
    """Create a leaf's user and its grants, unless they exist. A member that is down receives them later."""
    prices = {"level": "read", "scope": "keys", "keyspace": "prices"}
    sales = {"level": "write", "scope": "keys", "keyspace": "sales", "prefix": f"{name}/"}
    for method, params in (("user.add", {}), ("user.grant", prices), ("user.grant", sales)):
        try:
            member.call(method, name=name, wait_ms=0, **params)
        except PeernodeError as error:
            if error.code != "conflict":
                raise


def await_filled(state: SandboxState, leaves: Iterable[SandboxNode], timeout_s: float) -> None:
    """Wait until each leaf has received the keys of its grants. Raises ClusterError on timeout."""
    until_s = monotonic_s() + timeout_s
    for leaf in leaves:
        with leaf.connect() as client:
            while reason := client.status()["first_sync"]:
                if monotonic_s() > until_s:
                    raise ClusterError(f"{leaf.name}: {reason}", hint=state.command(f"logs {leaf.name}"))
                time.sleep(POLL_S)
