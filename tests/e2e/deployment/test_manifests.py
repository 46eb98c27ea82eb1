"""Tests of the files in `docs/deploy/`. `python -m tests.soak.deployment` is the long version."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from peernode.cli.commands.run_and_init import run
from peernode.limits import HTTP_JSON_BYTES_MAX

from ...integration.net.certificates import install
from ...soak.deployment import manifests, scenarios
from ...soak.deployment.containers import REDIS_PASSWORD, deployed
from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..http.http_client import HttpClient
from ..redis.servers import require_program


@pytest.mark.fast
@pytest.mark.parametrize("read", [manifests.compose, manifests.kubernetes])
def test_all_nodes_have_the_same_known_options(read) -> None:
    """The nodes differ only in their host name, seed from their common name, and expect all of them."""
    manifest = read()
    first, *others = manifest.containers
    assert all(replace(it, hostname=first.hostname) == first for it in others)
    variables = first.variables
    assert set(variables) - {it.envvar for it in run.params} <= {"PATH", "NAMESPACE", "PEERNODE_HOME"}
    assert variables["PEERNODE_EXPECT"] == str(len(manifest.containers))
    assert variables["PEERNODE_SEED"] == manifest.peers_name
    assert variables["PEERNODE_HOME"] == first.volume_path


def test_a_small_stateful_set_forms_one_cluster() -> None:
    """With two replicas, the first pod fails its health check until the second one has started."""
    manifest = manifests.kubernetes()
    pods = [replace(it, variables=it.variables | {"PEERNODE_EXPECT": "2"}) for it in manifest.containers[:2]]
    with deployed(replace(manifest, containers=pods)) as deployment:
        first, second = deployment.containers
        first.start()
        first.is_in_dns = True
        assert wait_until(first.probe) == 503
        assert first.execute(*manifests.HEALTH_CHECK).returncode == 1
        deployment.start(second)
        scenarios.check_members(deployment)
        wait_until(lambda: first.execute(*manifests.HEALTH_CHECK).returncode == 0)
        wait_until(lambda: second.request("PUT", "/v1/kv/color?acks=1", b"blue") == 200)
        assert first.execute("peernode", "get", "color").stdout == b"blue"


@pytest.mark.parametrize("read", [manifests.compose, manifests.kubernetes])
def test_the_redis_port_needs_the_password(read) -> None:
    """A node serves Redis clients at its address in the network, but only after a login."""
    manifest = read()
    alone = replace(first := manifest.containers[0], variables=first.variables | {"PEERNODE_EXPECT": "1"})
    with deployed(replace(manifest, containers=[alone])) as deployment:
        (node,) = deployment.containers
        deployment.start(node)
        write = (require_program("redis-cli"), "-h", node.host.address, "set", "color", "blue")
        assert node.execute(*write).stdout.startswith(b"NOAUTH")
        assert node.execute("env", f"REDISCLI_AUTH={REDIS_PASSWORD}", *write).stdout == b"OK\n"


@pytest.mark.parametrize("has_tls", [False, True])
def test_health_check_of_the_image_works_with_and_without_tls(daemons: Daemons, has_tls: bool) -> None:
    """It passes without causing warnings in the node's log, and fails once the node has stopped."""
    certificate, key = install(daemons.home)
    tls = (f"--tls-cert={certificate}", f"--tls-key={key}") if has_tls else ()
    web = HttpClient(daemons("a")).start(*tls)
    command = [sys.executable, *(it.replace("7750", str(web.port)) for it in manifests.HEALTH_CHECK[1:])]

    def check() -> int:
        return subprocess.run(command, capture_output=True, check=False).returncode

    assert check() == 0
    assert web.daemon.terminate() == 0
    assert check() == 1
    assert " warning " not in web.daemon.log.read_text()


@pytest.fixture
def proxy(daemons: Daemons, tmp_path: Path) -> Iterator[HttpClient]:
    """Yield a client of the supplied nginx in front of one node, on a server that compresses all other responses."""
    program, web = require_program("nginx", "nginx"), HttpClient(daemons("a")).start()
    client = HttpClient(web.daemon)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    files = "".join(f"{it}_temp_path {tmp_path}/{it};" for it in kinds)
    config = (manifests.DEPLOY / "nginx.conf").read_text()
    for old, new in {
        "listen 8080": f"listen 127.0.0.1:{client.port}",
        "peernode:7750": f"127.0.0.1:{web.port}",
        "resolver 127.0.0.11 valid=5s ipv6=off;": f"access_log off; gzip on; gzip_types *; {files}",
    }.items():
        assert old in config
        config = config.replace(old, new)
    (tmp_path / "nginx.conf").write_text(config)
    settings = f"daemon off; master_process off; pid {tmp_path}/nginx.pid;"

    def answers() -> bool:
        with suppress(ConnectionRefusedError):
            return client.get("/readyz").status == 200
        return False

    with subprocess.Popen([program, "-e", "stderr", "-c", tmp_path / "nginx.conf", "-g", settings]) as nginx:
        try:
            wait_until(answers, what="nginx")
            yield client
        finally:
            nginx.kill()


def test_nginx_passes_the_largest_request(proxy: HttpClient) -> None:
    """The proxy's limit on a body is the daemon's."""
    body = json.dumps({"key": "large", "value": "v" * (256 << 10)}).ljust(HTTP_JSON_BYTES_MAX)
    assert proxy.ask("POST", "/v1/rpc/kv.put", body).status == 200


def test_nginx_keeps_etags_usable(proxy: HttpClient) -> None:
    """A client that accepts compression can use the ETag of a response in If-Match."""
    proxy.ask("PUT", "/v1/kv/page", b"text " * 1000)
    etag = proxy.get("/v1/kv/page", accept_encoding="gzip").headers["etag"]
    assert proxy.ask("PUT", "/v1/kv/page", b"new", if_match=etag).status == 200
