"""Runs redis-py, ioredis, redis-cli, curl and Prometheus as users against two nodes with TLS on 127.0.0.1.

    .venv/bin/python -m tests.soak.tls_clients

It needs openssl, curl, redis-cli, prometheus and npm, and installs the two libraries in `.packages`. It prints a line
for each check that passes, and exits with 1 at the first failure.
"""

import json
import os
import subprocess
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import dedent

from ...e2e.access.users import add_user, login_outcome
from ...e2e.harness.daemons import daemons_in
from ...e2e.harness.ordering import await_first_syncs
from ...e2e.redis.cluster.members import KEYS, Member, create, start_with_ports
from ...e2e.redis.packages.installed import installed
from ...e2e.redis.servers import free_port
from ...waiting import DEADLINE_S, wait_until

HERE = Path(__file__).parent
MANUAL = HERE.parents[2] / "docs/operations/tls.md"
OPTIONS = ("--require-user", "--tls-cert=ca.crt", "--tls-key=tls.key")


def main() -> None:
    with TemporaryDirectory(prefix="pn-") as home, chdir(home), daemons_in(Path(home)) as daemons:
        issue_certificate("ec", "-pkeyopt", "ec_paramgen_curve:P-256")
        http = {name: f"127.0.0.1:{free_port()}" for name in "ab"}
        a, b = (start_with_ports(daemons, name, *OPTIONS, "--http", http[name]) for name in http)
        await_first_syncs(*daemons.all)
        create(daemons, "redis")
        with a.daemon.connect() as owner:
            app = add_user(owner, "app", "write --all-keyspaces", "write --topics redis/")
            monitor = add_user(owner, "monitor", "read --status")
        wait_until(lambda: login_outcome(b.daemon, monitor) == "monitor", what="the users on b")
        check_redis_clients(b, app)
        check_curl(http["a"], app, monitor)
        check_prometheus(http["a"], monitor)
        issue_certificate("rsa:2048")
        wait_until(
            lambda: all(curl(f"https://{it}/livez")[0] == 200 for it in http.values()), what="the renewal"
        )
        print("ok: certificate renewal")
        assert [it.terminate() for it in daemons.all] == [0, 0]


def issue_certificate(*key_options: str) -> None:
    """Write a self-signed certificate, which the nodes serve and the clients trust."""
    names = ("-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1")
    run(
        "openssl", "req", "-x509", "-nodes", *names, "-newkey", *key_options, "-keyout=tls.key", "-out=ca.crt"
    )


def check_redis_clients(member: Member, password: str) -> None:
    urls = [f"rediss://app:{password}@127.0.0.1:{it}" for it in (member.port, member.cluster_port)]
    run(installed("python") / "bin/python", HERE / "redis_py_client.py", *urls)
    print("ok: redis-py")
    run("node", HERE / "ioredis_client.cjs", *urls, NODE_PATH=str(installed("node") / "node_modules"))
    print("ok: ioredis")
    for key in KEYS:
        assert run("redis-cli", "--cacert", "ca.crt", "-c", "-u", urls[1], "INCR", key) == "1\n"
    print("ok: redis-cli")


def check_curl(address: str, app: str, monitor: str) -> None:
    key, metrics = f"https://{address}/v1/kv/color", f"https://{address}/metrics"
    assert curl(key, "-u", f"app:{app}", "-X", "PUT", "-d", "blue")[0] == 200
    assert curl(key, "-u", f"app:{app}") == (200, "blue")
    assert [curl(it, "--oauth2-bearer", monitor)[0] for it in (metrics, key)] == [200, 403]
    assert curl(metrics)[0] == 401
    print("ok: curl")


def check_prometheus(address: str, password: str) -> None:
    """Check that the configuration in the manual discovers and scrapes both nodes."""
    (example,) = (it for it in MANUAL.read_text().split("\n\n") if "scrape_configs:" in it)
    assert "localhost:7750" in example
    config = dedent(example).replace("localhost:7750", address)
    Path("prometheus.yml").write_text(f"global: {{scrape_interval: 3s}}\n{config}\n")
    Path("prometheus.password").write_text(f"{password}\n")
    listen = f"127.0.0.1:{free_port()}"
    options = ("--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=error")

    def scrapes_both() -> bool:
        status, body = curl(f"http://{listen}/api/v1/targets")
        return (
            status == 200 and [it["health"] for it in json.loads(body)["data"]["activeTargets"]] == ["up"] * 2
        )

    with subprocess.Popen(["prometheus", *options, f"--web.listen-address={listen}"]) as prometheus:
        try:
            wait_until(scrapes_both, what="Prometheus to scrape both nodes")
        finally:
            prometheus.kill()
    print("ok: Prometheus")


def curl(url: str, *options: str) -> tuple[int, str]:
    """Return the status and body of a response. The status is 0 if the connection or the handshake failed."""
    command = [
        "curl",
        "-s",
        "--noproxy",
        "127.0.0.1",
        "--cacert",
        "ca.crt",
        "-w",
        "%{http_code}",
        *options,
        url,
    ]
    output = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False).stdout
    return int(output[-3:]), output[:-3]


def run(*command: str | Path, **variables: str) -> str:
    """Run a program that must succeed, and return its output."""
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, f"{command[0]} failed: {done.stderr}"
    return done.stdout


if __name__ == "__main__":
    main()
