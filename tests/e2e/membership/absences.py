"""Lists the members that are away."""

from typing import Any

from ..harness.daemons import Daemon


def away(daemon: Daemon, for_ms: int = 0) -> dict[str, Any]:
    with daemon.connect() as node:
        return {it["name"]: it for it in node.roster() if it["away_ms"] > for_ms}
