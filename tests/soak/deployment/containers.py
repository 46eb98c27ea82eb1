"""Runs the containers of a manifest in Linux namespaces, in place of a container engine.

Each node is process 1 of its namespace, and has the manifest's user, host name, command line, variables and mount
points. It gets a new address at each start. The program is this checkout, not an image. This needs root.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory

from peernode.client import Client

from ...e2e.harness.daemons import environment
from ...e2e.harness.network_namespaces import Host, hosts
from ...waiting import DEADLINE_S, wait_until
from .manifests import ContainerSpec, Manifest
from .network import DNS_ADDRESS, inside, name_server

PEERNODE = (sys.executable, "-P", "-m", "peernode")
REDIS_PASSWORD = "a password for Redis clients"
TOKEN = "token-of-the-test"
UNSHARE = ("unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
SETUP = f"""
hostname "$1"
mount -t tmpfs -o mode=755 none /var/lib
mount -t tmpfs -o mode=755 none /run
resolver=$(readlink -m /etc/resolv.conf)
mkdir -p "$3" "$5" "$(dirname "$resolver")"
mount --bind "$2" "$3"
mount --bind -o ro "$4" "$5"
echo nameserver {DNS_ADDRESS} >/run/resolver
[ -e "$resolver" ] || touch "$resolver"
mount --bind /run/resolver "$resolver"
mkdir /run/bin
cat >/run/bin/peernode <<'END'
#!/bin/sh
exec {shlex.join(PEERNODE)} "$@"
END
chmod +x /run/bin/peernode
shift 5
exec "$@"
"""
"""Prepares a container's private mounts. The arguments are its host name, two pairs of paths, and its command."""


class Container:
    """One node, whose volume outlives its process."""

    def __init__(self, spec: ContainerSpec, host: Host, deployment: Deployment) -> None:
        self.spec, self.host, self._deployment = spec, host, deployment
        self.volume = deployment.directory / spec.hostname
        self.log = self.volume.with_suffix(".log")
        self.process: subprocess.Popen[bytes] | None = None
        self.is_in_dns = False

    def start(self) -> None:
        """Start the node at an unused address. The caller decides when it appears in DNS."""
        spec, deployment = self.spec, self._deployment
        self.host.address = next(deployment.free_addresses)
        self.host.run(f"ip address add {self.host.address}/24 dev eth0")
        self.volume.mkdir(mode=0o700, exist_ok=True)
        uid, gid = map(int, spec.user.split(":"))
        os.chown(self.volume, 0 if deployment.manifest.has_fs_group else uid, gid)
        if deployment.manifest.has_fs_group:
            subprocess.run(["chmod", "-R", "g+rwX", self.volume], check=True)
            self.volume.chmod(0o2775)
        for secret in deployment.secrets.iterdir():
            os.chown(secret, 0, gid)
            secret.chmod(spec.secrets_mode)
        mounts = (self.volume, spec.volume_path, deployment.secrets, spec.secrets_path)
        setup = (*self.host.prefix, *UNSHARE, "sh", "-ec", SETUP, "sh", spec.hostname, *mounts)
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*setup, *self._as_user(spec.command)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd="/",
                umask=0o022,
            )

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        """End the node, and remove its address, so that connections to it time out."""
        if self.process.poll() is None:
            os.kill(self._pid(), how)
        code = self.process.wait(DEADLINE_S)
        assert code == 0 or how is signal.SIGKILL, f"{self.spec.hostname} exited with {code}"
        self.is_in_dns = False
        self.host.run("ip -4 address flush dev eth0")

    def lose_volume(self) -> None:
        self.stop(signal.SIGKILL)
        shutil.rmtree(self.volume)

    def execute(self, *command: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command in the container, as `docker exec` does."""
        enter = ("nsenter", f"--target={self._pid()}", "--mount", "--uts", "--net", "--pid")
        return subprocess.run(
            [*enter, *self._as_user(list(command))],
            input=stdin,
            capture_output=True,
            timeout=DEADLINE_S,
            check=False,
        )

    def connect(self) -> Client:
        (path,) = self.volume.glob("*/*/sock")
        return Client(path, timeout_s=DEADLINE_S)

    def probe(self) -> int | None:
        """Return the status of the readiness probe, or None if the node does not respond yet."""
        assert self.process.poll() is None, f"{self.spec.hostname} exited with {self.process.returncode}"
        return self.request("GET", self.spec.ready_probe[1], headers={})

    def request(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> int | None:
        """Send an HTTP request from the clients' host, and return its status, or None without a response."""
        if headers is None:
            headers = {"Authorization": f"Bearer {TOKEN}", "Host": self._deployment.manifest.clients_name}
        connection = HTTPConnection(self.host.address, self.spec.ready_probe[0], timeout=10)
        with inside(self._deployment.client_host), closing(connection):
            try:
                connection.request(method, path, body, headers)
                with connection.getresponse() as response:
                    return response.status
            except OSError, HTTPException:
                return None

    def _pid(self) -> int:
        """Return the id of the container's process 1, as seen from outside."""
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        return int(wait_until(children.read_text, what="the container's first process"))

    def _as_user(self, command: list[str]) -> list[str]:
        variables = (f"{name}={value}" for name, value in self.spec.variables.items())
        return [*switch_user(self.spec.user), "env", "-i", *variables, *command]


class Deployment:
    """The containers of a manifest, their secrets, and a host for clients."""

    def __init__(self, manifest: Manifest, machines: list[Host], directory: Path) -> None:
        self.manifest, self.directory = manifest, directory
        self.client_host, *others = machines
        self.free_addresses = (f"10.77.0.{it}" for it in range(20, 250))
        self.containers = [Container(*it, self) for it in zip(manifest.containers, others, strict=True)]
        for host in others:
            host.run("ip -4 address flush dev eth0")
        self.secrets, self.key = directory / "secrets", directory / "cluster.key"
        self.secret = self.secrets / "cluster-secret"
        self.secrets.mkdir()
        self.secrets.chmod(0o755)
        (self.secrets / "http-token").write_text(TOKEN + "\n")
        (self.secrets / "redis-password").write_text(REDIS_PASSWORD + "\n")
        self.first_secret_id = self.create_secret("--new-key")

    def create_secret(self, key_option: str) -> str:
        """Create the secret file, and return the secret's id."""
        command = [*PEERNODE, "secret", "create", self.secret, key_option, self.key, "--json"]
        return json.loads(subprocess.check_output(command, env=environment(self.directory / "operator")))[
            "id"
        ]

    def lookup(self, name: str) -> list[str]:
        return [
            it.host.address for it in self.containers if it.is_in_dns and name == self.manifest.peers_name
        ]

    def start(self, *containers: Container) -> None:
        """Start containers together, and wait until they are ready."""
        for container in containers:
            container.start()
            container.is_in_dns = True
        wait_until(lambda: all(it.probe() == 200 for it in containers), what="the readiness probes")


@contextmanager
def deployed(manifest: Manifest) -> Iterator[Deployment]:
    """Yield a deployment whose containers have not been started. After a failure, print their logs."""
    # The containers' user cannot cache bytecode, and would compile the daemon at every start.
    subprocess.run([sys.executable, "-EP", "-c", "import peernode.daemon.main"], check=True)
    with hosts(len(manifest.containers) + 1) as machines, TemporaryDirectory(prefix="pn-") as directory:
        deployment, has_failed = Deployment(manifest, machines, Path(directory)), True
        try:
            with name_server(machines, deployment.lookup):
                yield deployment
            has_failed = False
        finally:
            for container in deployment.containers:
                if container.process is not None:
                    container.stop(signal.SIGKILL)
                    if has_failed:
                        print(container.log.name, *container.log.read_text().splitlines()[-40:], sep="\n  ")


@cache
def switch_user(user: str) -> list[str]:
    """Return a command prefix that drops root's privileges.

    The right to read all files is kept only if the checkout or its Python is in a private directory.
    """
    uid, gid = user.split(":")
    prefix = ["setpriv", f"--reuid={uid}", f"--regid={gid}", "--clear-groups", "--pdeathsig=keep"]
    if subprocess.run([*prefix, "env", *PEERNODE, "version"], capture_output=True, check=False).returncode:
        prefix += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    return prefix
