"""`faults.reload`: reread the configuration of the network faults that tests inject between nodes.

The method exists only if fault injection is enabled (see `runtime/fault_injection.py`).
"""

import msgspec

from peernode.protocol.errors import RequestError

from ..api.api import Api
from ..api.rpc_types import NoParams, Responder
from ..runtime.fault_injection import FaultInjectionError


def reload(api: Api, _: NoParams, respond: Responder[dict[str, object]]) -> None:
    faults = api.runtime.links.faults
    assert faults is not None
    try:
        faults.reload()
    except FaultInjectionError as error:
        respond(RequestError("unavailable", str(error)))
        return
    active_faults = {
        name: value for name, value in msgspec.to_builtins(faults.config, order="sorted").items() if value
    }
    api.runtime.log.event("faults.loaded", **{name: str(value) for name, value in active_faults.items()})
    respond(active_faults)
