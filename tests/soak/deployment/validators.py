"""Runs the validators on the files in `docs/deploy/`, and a real nginx in front of the Compose file's nodes.

    python -m tests.soak.deployment.validators

This needs root, and the programs of `VALIDATORS` on the PATH. They run without access to any other network.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from tempfile import gettempdir

from ...waiting import DEADLINE_S, wait_until
from . import manifests, scenarios
from .containers import TOKEN, Deployment, deployed
from .manifests import DEPLOY
from .network import inside

NGINX = ("nginx", "-e", "stderr", "-c", str(DEPLOY / "nginx.conf"))
PID_FILE = Path(gettempdir(), f"peernode-nginx-{os.getpid()}.pid")
NGINX_USER = "user daemon;"
"""Replaces the default of some builds, whose group `nobody` does not exist on Debian."""
VALIDATORS = (
    ("hadolint", "Dockerfile"),
    ("docker-compose", "--file", "compose.yaml", "config", "--quiet"),
    ("kubernetes-validate", "--strict", "kubernetes.yaml"),
    (*NGINX, "-t", "-g", f"{NGINX_USER} pid {PID_FILE};"),
)


@contextmanager
def proxied(method: str, path: str, body: bytes | None = None, token: str = TOKEN) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection("127.0.0.1", 8080, timeout=DEADLINE_S)) as connection:
        connection.request(method, path, body, {"Authorization": f"Bearer {token}", "Host": "proxy:8080"})
        yield connection.getresponse()


def status(method: str, path: str, body: bytes | None = None, token: str = TOKEN) -> int | None:
    try:
        with proxied(method, path, body, token) as response:
            return response.status
    except ConnectionRefusedError:
        return None


def check_proxy(deployment: Deployment) -> None:
    """Check the token, unusual keys, the largest value, streams, failover and new addresses through nginx."""
    first = deployment.containers[0]
    wait_until(lambda: status("GET", "/readyz") == 502, what="nginx, which must start before the nodes")
    deployment.start(*deployment.containers)
    scenarios.check_members(deployment)
    wait_until(lambda: status("GET", "/") == 200)
    assert status("GET", "/v1/kv", token="wrong") == 401
    largest = bytes(256 << 10)
    assert status("PUT", "/v1/kv/a%2F/b%3F%25?acks=4", largest) == 200
    with first.connect() as client:
        assert [(it.key, it.value) for it in client.scan()] == [(b"a//b?%", largest)]
    with proxied("GET", "/v1/watch?prefix=flag") as stream:
        assert status("PUT", "/v1/kv/flag?acks=4", b"raised") == 200
        assert any(b"raised" in line for line in stream)
    first.stop()
    first.is_in_dns = True  # as a stale record is
    assert [status("PUT", "/v1/kv/k", b"v") for _ in range(20)] == [200] * 20
    deployment.start(first)
    scenarios.rolling_restart(deployment)
    wait_until(lambda: status("GET", "/v1/kv/flag") == 200, what="nginx to find the new addresses")


def main() -> None:
    if missing := [program for program, *_ in VALIDATORS if not shutil.which(program)]:
        sys.exit(f"not on the PATH: {', '.join(missing)}; see tests/soak/deployment/__init__.py")
    for command in VALIDATORS:
        isolated = ("unshare", "--net", "env", "DOCKER_HOST=tcp://127.0.0.1:1")
        subprocess.run([*isolated, *command], cwd=DEPLOY, check=True)
        print(f"{command[0]}: passed", flush=True)
    with deployed(manifests.compose()) as deployment, inside(deployment.client_host):
        settings = f"{NGINX_USER} daemon off; master_process off; pid {PID_FILE};"
        with subprocess.Popen([*NGINX, "-g", settings]) as nginx:
            try:
                check_proxy(deployment)
            finally:
                nginx.terminate()
    print("nginx: the token, keys, streams, failover and new addresses work")


if __name__ == "__main__":
    main()
