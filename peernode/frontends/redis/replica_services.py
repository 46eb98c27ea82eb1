"""The services that a shard replica, or the decider of conditions, runs for the Redis clients of other members.

Every member offers them, even without `--redis`. Each is imported on first use, so that a member that no Redis
client uses does not load the frontend.
"""

from ...api.api import Api
from ...features.sharding.services import FRONTEND_SERVICES
lazy from .cluster.forwarder import relay
lazy from .cluster.wait import count_acks
lazy from .server import decide_batch, report_client, serve_batch


def register(api: Api) -> None:
    """Let other members call the services of the Redis frontend (features/sharding/services.py)."""
    FRONTEND_SERVICES.update(
        {
            "redis.run": lambda: serve_batch,
            "redis.decide": lambda: decide_batch,
            "redis.wait": lambda: count_acks,
            "redis.client": lambda: report_client,
            "redis.relay": lambda: relay,
        }
    )
