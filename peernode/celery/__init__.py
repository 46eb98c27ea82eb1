"""A broker and a result backend for Celery. Importing this package registers the URL `peernode://[NODE][/KEYSPACE]`.

Tasks are jobs of `Client.queue`, and results are keys that expire. Remote control and monitoring use events.
"""

from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from .results import Backend
from .transport import Transport

__all__ = ["Backend", "Transport"]

TRANSPORT_ALIASES["peernode"] = f"{__name__}:Transport"
BACKEND_ALIASES["peernode"] = f"{__name__}:Backend"
