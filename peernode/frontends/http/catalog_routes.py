"""HTTP routes that list the instances of services, for programs and for Prometheus."""

from typing import Annotated, TypedDict

from ...api.api import Api
from ...net.address import join_address
from ...responses import ServiceInstance
from ...service_keys import offered
from .api_adapter import call_for, params_of
from .messages import HttpRequest, HttpResponse, encode_json


class TargetGroup(TypedDict):
    """An entry of Prometheus service discovery."""

    targets: list[str]
    labels: dict[str, str]


async def catalog(api: Api, request: HttpRequest) -> Annotated[HttpResponse, list[ServiceInstance]]:
    """List the instances of one `service` or of all, in the format of `peernode catalog --json`."""
    return HttpResponse(encode_json(await read_catalog(api, request)))


async def service_targets(api: Api, request: HttpRequest) -> Annotated[HttpResponse, list[TargetGroup]]:
    """List the instances of one `service` or of all, for Prometheus service discovery (`http_sd_configs`).
    Instances that do not pass their check are included, so that Prometheus can report them as down.
    Those whose address may belong to another machine in this network are not."""
    instances = [instance for instance in await read_catalog(api, request) if instance["reachable"]]
    # Of several registrations of one address and port, a passing one comes last and remains.
    targets = {
        (instance["service"], instance["address"], instance["port"]): instance
        for instance in instances + offered(instances)
    }
    return HttpResponse(encode_json([target_group(instance) for instance in targets.values()]))


def target_group(instance: ServiceInstance) -> TargetGroup:
    """Prometheus drops labels that begin with `__meta_`, so a change of state does not start new time series."""
    labels = {"service": instance["service"], "node": instance["member"]}
    return {
        "targets": [join_address(instance["address"], instance["port"])],
        "labels": {**labels, "__meta_peernode_state": instance["state"]},
    }


async def read_catalog(api: Api, request: HttpRequest) -> list[ServiceInstance]:
    params = params_of(request, "catalog.list")
    instances: list[ServiceInstance] = []
    while True:
        page = await call_for(api, request, "catalog.list", params)
        instances += page["instances"]
        if page["next"] is None:
            return instances
        params["after"] = page["next"]
