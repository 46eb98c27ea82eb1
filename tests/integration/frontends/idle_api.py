"""An API object without a running node."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

from peernode.api.api import Api

from ...root_api import root_api
from ...unit.fixtures.node import Rig


def idle_api() -> Api:
    """Return an `Api` whose node receives no inputs."""
    rig = Rig()
    runtime: Any = SimpleNamespace(
        node=rig.node.queries,
        root_store=SimpleNamespace(queries=rig.node.queries.root_store, dispatch=None),
        environment=SimpleNamespace(now=lambda: rig.now),
        batch=nullcontext(),
        disk=SimpleNamespace(on_durable=[]),
        links=SimpleNamespace(faults=None),
        on_effects=[],
    )
    return root_api(runtime)
