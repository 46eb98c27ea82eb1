"""Reads from the files in `docs/deploy/` what a container engine would run."""

import json
import os
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path

import yaml

from ...e2e.harness.old_releases import ROOT

DEPLOY = ROOT / "docs" / "deploy"
NAMESPACE = "shop"


@dataclass(frozen=True)
class ContainerSpec:
    """The settings of one node's container."""

    hostname: str
    command: list[str]
    variables: dict[str, str]
    user: str
    volume_path: str
    secrets_path: str
    secrets_mode: int
    ready_probe: tuple[int, str]
    """The port and the path that report readiness."""


@dataclass(frozen=True)
class Manifest:
    """The containers of a deployment, and their names in DNS."""

    containers: list[ContainerSpec]
    peers_name: str
    clients_name: str
    has_fs_group: bool = False
    """Whether the engine gives the group access to the volume at each start."""


def dockerfile() -> list[tuple[str, str]]:
    """Return the instructions of the Dockerfile, each with its arguments."""
    lines = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "").splitlines()
    return [tuple(line.split(maxsplit=1)) for line in lines if line and not line.startswith("#")]


IMAGE = dict(dockerfile())
"""The last instruction of each kind, which determines the final image."""
IMAGE_VARIABLES = dict(word.split("=", 1) for word in shlex.split(IMAGE["ENV"])) | {
    "PATH": f"/run/bin:{Path(sys.executable).parent}:{os.defpath}"
}
ENTRYPOINT = json.loads(IMAGE["ENTRYPOINT"])
HEALTH_CHECK = json.loads(IMAGE["HEALTHCHECK"].partition("CMD")[2])


def compose() -> Manifest:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    nodes = [it for it in services.values() if "build" in it]
    (alias,) = {name for it in nodes for name in it["networks"]["default"]["aliases"]}
    assert len({it["volumes"][0] for it in nodes}) == len(nodes), "nodes share a volume"
    containers = [
        ContainerSpec(
            hostname=it["hostname"],
            command=ENTRYPOINT + it.get("command", json.loads(IMAGE["CMD"])),
            variables=IMAGE_VARIABLES | it["environment"],
            user=it.get("user", IMAGE["USER"]),
            volume_path=it["volumes"][0].partition(":")[2],
            secrets_path="/run/secrets",
            secrets_mode=0o644,
            ready_probe=(7750, "/readyz"),
        )
        for it in nodes
    ]
    return Manifest(containers, alias, alias)


def kubernetes() -> Manifest:
    peers, clients, redis, _, stateful_set = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    assert peers["spec"]["clusterIP"] == "None" and peers["spec"]["publishNotReadyAddresses"]
    assert stateful_set["spec"]["podManagementPolicy"] == "Parallel"
    pod = stateful_set["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    variables = {
        it["name"]: it.get("value", NAMESPACE).replace("$(NAMESPACE)", NAMESPACE) for it in container["env"]
    }
    mounts = {it["name"]: it["mountPath"] for it in container["volumeMounts"]}
    ports = {it["name"]: it["containerPort"] for it in container["ports"]}
    assert redis["spec"]["ports"] == [{"name": "redis", "port": ports["redis"]}]
    probe = container["readinessProbe"]["httpGet"]
    containers = [
        ContainerSpec(
            hostname=f"{stateful_set['metadata']['name']}-{ordinal}",
            command=container.get("command", ENTRYPOINT) + container["args"],
            variables=IMAGE_VARIABLES | variables,
            user="{runAsUser}:{runAsGroup}".format(**pod["securityContext"]),
            volume_path=mounts["data"],
            secrets_path=mounts["secrets"],
            secrets_mode=pod["volumes"][0]["secret"]["defaultMode"],
            ready_probe=(ports[probe["port"]], probe["path"]),
        )
        for ordinal in range(stateful_set["spec"]["replicas"])
    ]
    clients_name = f"{clients['metadata']['name']}.{NAMESPACE}.svc"
    return Manifest(containers, peers["metadata"]["name"], clients_name, has_fs_group=True)
