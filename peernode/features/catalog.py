"""The method `catalog.list`, which reads the instances of services from their ephemeral or expiring keys.

It scans like `kv.scan`. So it hides the ephemeral keys of dead and silent members, and refuses whenever a listing
would be incomplete. The format of the keys is in service_keys.py.

A node whose disk stores nothing can neither receive nor publish a failure, so the state that it has for an instance
may be outdated. An instance is offered only by the nodes from which its address is reachable (reachability.py).
"""

from typing import TypedDict

from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import SCAN_ITEMS_MAX
from peernode.protocol.membership.aliases import is_private
from peernode.protocol.replica.store import corrupt_row_error

from ..api.api import Api
from ..api.reachability import is_reachable_here
from ..api.rpc_types import Params, Responder
from ..net.address import split_address
from ..responses import ServiceInstance
from ..service_keys import parse_instance, service_prefix


class CatalogList(Params, frozen=True):
    """Parameters of `catalog.list`. `after` is the `next` of the previous page, and `after_token` a session token."""

    service: str | None = None
    after: bytes | None = None
    after_token: str | None = None


class CatalogPage(TypedDict):
    """A page of instances, in the order of their keys. `next` is None on the last page."""

    instances: list[ServiceInstance]
    next: bytes | None


def list_page(api: Api, params: CatalogList, respond: Responder[CatalogPage]) -> None:
    api.when_durable(lambda: respond(lambda: read_page(api, params.service, params.after)))


def read_page(api: Api, service: str | None, after: bytes | None) -> CatalogPage | RequestError:
    try:
        prefix = service_prefix(service)
    except ValueError as error:
        return RequestError("invalid", str(error))
    if problem := api.node.disk.state.unwritable_reason:
        text = f"this node misses changes of services, because {problem}"
        return RequestError(
            "unavailable", text, "free space on its disk, or ask another node", retryable=True
        )
    page = api.store.queries.scan(DEFAULT_KEYSPACE, prefix, after, SCAN_ITEMS_MAX, api.now(), renders=False)
    if isinstance(page, RequestError):
        return page
    if page.corrupt:
        return corrupt_row_error(page.corrupt[0])
    instances = (instance_view(api, entry) for entry in page.items)
    return {"instances": [instance for instance in instances if instance is not None], "next": page.next}


def instance_view(api: Api, entry: Entry) -> ServiceInstance | None:
    """Return the instance that a visible entry describes, or None if it is some other key."""
    is_temporary = entry.is_ephemeral or entry.has_expiry
    if not is_temporary or (parsed := parse_instance(entry.key, entry.value or b"")) is None:
        return None
    service, registration = parsed
    if entry.node != api.node.node_id and entry.node not in api.node.members:
        return None  # a key with a TTL can outlast the record of the member that wrote it
    record = api.node.record if entry.node == api.node.node_id else api.node.members[entry.node].record
    if registration.state == "passing" and (record.cannot_store or api.node.disk.state.unwritable_reason):
        name = record.name if record.cannot_store else api.node.record.name
        reason = f"the disk of {name} is full or does not respond, so a failure would go unnoticed"
        registration = registration._replace(state="failing", reason=reason)
    try:
        address = registration.address or split_address(record.address)[0]
    except ValueError:
        return None
    is_in_members_network = registration.address is None or is_private(address)
    is_reachable = not is_in_members_network or is_reachable_here(api, entry.node)
    instance: ServiceInstance = {
        "service": service,
        "id": entry.key.split(b"/", 2)[2].decode(errors="backslashreplace"),
        "member": record.name,
        "address": address,
        "port": registration.port,
        "weight": registration.weight,
        "state": registration.state,
        "reason": registration.reason,
        "reachable": is_reachable,
    }
    if registration.state == "passing" and not is_reachable:
        instance["state"] = "unreachable"
        instance["reason"] = (
            f"{address} does not lead to {record.name} from the network of {api.node.record.name}; "
            "to offer it here, register it with a public address or a host name as --address"
        )
    return instance
