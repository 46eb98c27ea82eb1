"""The listeners and background tasks of the API that a daemon starts, in order.

A service is a function that takes the `Api`. It registers listeners with the runtime, or starts tasks in its nursery.
"""

from collections.abc import Callable

from ..admin import members
from ..admin.diagnostics import advisories, member_reports, report_responder, site_monitor, voter_availability
from ..api.api import Api
from ..api.data import ttl_cache_methods, watch
from ..features.access import startup as access
from ..features.conditions import service as conditions
from ..features.events import methods as event
from ..features.locks import lease_tracking as lock_lease_tracking
from ..features.sharding import routing as sharding
from ..features.sharding import token_pruning
from ..frontends.redis import replica_services as redis_services
from . import free_memory

Service = Callable[[Api], None]

READ_ONLY_SERVICES: tuple[Service, ...] = (
    redis_services.register,
    sharding.start,
    ttl_cache_methods.register_listeners,
    members.register_listeners,
    advisories.register_listeners,
    event.register_listeners,
    watch.register_listeners,
)
"""The services that also run while the disk is too full to start, and the node serves only reads."""

SERVICES: tuple[Service, ...] = (
    *READ_ONLY_SERVICES,
    conditions.start,
    token_pruning.start,
    report_responder.start,
    member_reports.start,
    site_monitor.start,
    access.start,
    lock_lease_tracking.start,
    ttl_cache_methods.start_sweeping,
    voter_availability.start,
    free_memory.start,
)
