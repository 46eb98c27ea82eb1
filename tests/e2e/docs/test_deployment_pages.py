"""The commands without a prompt on the pages about deployment, networks, secrets, TLS and users.

tests/soak/deployment/installations.py runs the commands that install peernode, because they need a package index.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons, daemons_in
from ..redis.servers import free_port
from .examples import ROOT
from .machines import Examples, Machine, examples_in, parse_examples

ANY_PORT = {"PEERNODE_LISTEN": "127.0.0.1:0"}


def page(name: str, *headings: str):
    return examples_in(f"docs/operations/{name}.md", headings)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    """A machine with a peernode home of its own, whose node `a` is not running yet."""
    (tmp_path / "own" / "bin").mkdir(parents=True)
    with ExitStack() as stack:
        yield Machine(stack.enter_context(daemons_in(tmp_path / "own"))("a"), tmp_path / "work", stack)


def test_witness(machine: Machine, daemons: Daemons) -> None:
    """The witness lets locks survive the failure of any member. It also takes the options of the other pages."""
    a, _ = daemons.start("ab")
    with (
        page("deployment", "Two machines and a witness") as witness,
        page("networks", "Network profiles") as networks,
        page("requirements", "Memory") as memory,
        a.connect() as owner,
    ):
        ticket = daemons.command("invite").stdout.split()[-1]
        others = networks.take("peernode run"), memory.take("peernode run")
        options = "".join(it.command.removeprefix("peernode run") for it in others)
        command = witness.take("peernode run", {"TICKET": ticket}).command + options
        machine.start(command, says="ready w", PEERNODE_NAME="w", **ANY_PORT)
        status = machine.run(memory.take("peernode status"))
        assert "metered" in status and "96 MiB" in status
        wait_until(lambda: "locks and transactions: any 1 of a, b, w may fail" in str(owner.health()))


def test_secret(machine: Machine, daemons: Daemons) -> None:
    """Three nodes form a cluster from the secret. After the rotation, the old secret admits no node."""
    seed = f"127.0.0.1:{free_port()}"
    with page("cluster-secret", "Starting a cluster from a secret", "Rotate the secret") as secret:
        machine.run(secret.take("peernode secret create cluster.secret"))
        options = (
            "--secret-file",
            str(machine.directory / "cluster.secret"),
            "--seed",
            seed,
            "--expect",
            "3",
        )
        for name in "bc":
            daemons(name).launch(*options)
        machine.start(
            secret.take("peernode run", {"nodes.internal": seed}), says="ready ", PEERNODE_LISTEN=seed
        )
        machine.run(secret.take("cp "))
        machine.run(secret.take("peernode secret create next.secret"))
        machine.run_until(secret.take("peernode secret retire"))
    (late := daemons("d")).launch(*options)
    assert late.wait() == 7


def test_lock_down(machine: Machine) -> None:
    """With the trial certificate and `--require-user`, the HTTP port serves the user's prefix, and nothing else."""
    port = free_port()
    ports = {r"--redis.*--http( 0\.0\.0\.0)?": f"--redis 127.0.0.1:{free_port()} --http 127.0.0.1:{port}"}
    with page("security", "Lock a cluster down") as steps, page("tls", "Enable TLS") as tls:
        machine.daemon.start()
        for start in ("peernode user add", "peernode user grant", "(umask"):
            machine.run(steps.take(start))
        assert "shop" in machine.run(steps.take("PEERNODE_PASSWORD_FILE"))
        machine.run(tls.take("openssl").command + "\n" + tls.take("    -addext").command)
        machine.daemon.terminate()
        run = steps.take("peernode run", ports)
        assert sorted(run.command.split()) == sorted(tls.take("peernode run", ports).command.split())
        machine.start(run, says="ready a", **ANY_PORT)
    curl = f"curl -s -o /dev/null -w '%{{http_code}}' --cacert tls.crt -X PUT -d 1 https://localhost:{port}/v1/kv"
    login = '--oauth2-bearer "$(cat shop.password)"'
    codes = [machine.run(it) for it in (f"{curl}/shop/a {login}", f"{curl}/b {login}", f"{curl}/shop/a")]
    assert codes == ["200", "403", "401"]


def test_printed_unit(machine: Machine) -> None:
    """The unit that `service run` prints starts a node that commands find. The test has no systemd to enable it."""
    steps = parse_examples((ROOT / "docs/operations/deployment.md").read_text())["Run as a systemd service"]
    machine.run(Examples(steps).take("peernode service", {"sudo |/etc/systemd/system/": ""}))
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", (machine.directory / "peernode.service").read_text()))
    machine.start(f"env {unit['Environment']} {unit['ExecStart']}", says="ready ", **ANY_PORT)
    assert machine.run("peernode health") == "healthy\n"
