"""The services that a shard replica, or the decider of conditions, runs for the Redis clients of other members.

Every member offers them, even without `--redis`. Each is imported on first use, so that a member that no Redis
client uses does not load the frontend.
"""

from __future__ import annotations

from ...api.api import Api
from ...features.sharding.services import FRONTEND_SERVICES, ServiceFunction


def register(api: Api) -> None:
    """Let other members call the services of the Redis frontend (features/sharding/services.py)."""
    FRONTEND_SERVICES.update(
        {
            "redis.run": _load_run,
            "redis.decide": _load_decide,
            "redis.wait": _load_wait,
            "redis.client": _load_client,
            "redis.relay": _load_relay,
        }
    )


def _load_run() -> ServiceFunction:
    from .server import serve_batch

    return serve_batch


def _load_decide() -> ServiceFunction:
    from .server import decide_batch

    return decide_batch


def _load_wait() -> ServiceFunction:
    from .cluster.wait import count_acks

    return count_acks


def _load_client() -> ServiceFunction:
    from .server import report_client

    return report_client


def _load_relay() -> ServiceFunction:
    from .cluster.forwarder import relay

    return relay
