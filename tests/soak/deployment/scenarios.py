"""The operations that `docs/deploy/README.md` describes, and the checks that follow each of them."""

import random
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest

from peernode.client import Client, Conflict

from ...waiting import DEADLINE_S, wait_until
from .containers import Container, Deployment
from .manifests import HEALTH_CHECK

KEYSPACES = {"default": "acks=1", "bank": "keyspace=bank"}
"""The query of a write to each keyspace. Only a write that a second node has stored can survive a lost volume."""


def start_in_random_order(deployment: Deployment, rng: random.Random) -> None:
    """Start the nodes, some at once and some in turn. Some appear in DNS only after all have started."""
    *first, last = rng.sample(deployment.containers, len(deployment.containers))
    for container in first:
        container.start()
        container.is_in_dns = rng.random() < 0.7
        if rng.random() < 0.5:
            assert wait_until(container.probe) == 503, "a node is ready before all have started"
    last.start()
    wait_until(last.probe)
    for container in deployment.containers:
        container.is_in_dns = True
    wait_until(lambda: all(it.probe() == 200 for it in deployment.containers), what="the readiness probes")


def rolling_restart(deployment: Deployment) -> None:
    for container in reversed(deployment.containers):
        container.stop()
        deployment.start(container)


def crash_of_all(deployment: Deployment) -> None:
    for container in deployment.containers:
        container.stop(signal.SIGKILL)
    deployment.start(*deployment.containers)


def lost_volume(deployment: Deployment) -> None:
    """Replace a voter of the locks with an empty node of the same name, and forget its old identity."""
    with deployment.containers[0].connect() as client:
        voter = client.call("keyspace.show", name="locks")["voters"][0]
    (victim,) = (it for it in deployment.containers if it.spec.hostname == voter["name"])
    victim.lose_volume()
    deployment.start(victim)
    forget(deployment, victim, voter["id"])


def change_of_secret(deployment: Deployment) -> None:
    """Roll out a new secret and retire the old one, which must then admit no node."""
    old = deployment.secret.read_bytes()
    deployment.secret.unlink()
    deployment.create_secret("--key")
    rolling_restart(deployment)
    check_members(deployment)
    first, *_, last = deployment.containers
    retire = ("sh", "-c", f"cat | peernode secret retire {deployment.first_secret_id} --key /dev/stdin")
    result = first.execute(*retire, stdin=deployment.key.read_bytes())
    assert result.returncode == 0, result.stderr

    new = deployment.secret.read_bytes()
    last.stop()
    kept = last.volume.rename(last.volume.with_suffix(".kept"))
    deployment.secret.write_bytes(old)
    last.start()
    assert last.process.wait(DEADLINE_S) == 7, "the retired secret was not refused"
    last.lose_volume()
    deployment.secret.write_bytes(new)
    kept.rename(last.volume)
    deployment.start(last)


def scale_down_and_up(deployment: Deployment) -> None:
    """Remove two nodes one at a time, and then add two empty ones at once."""
    removed = deployment.containers[:-3:-1]
    for container in removed:
        identity = node_id(container)
        container.stop()
        deployment.containers.remove(container)
        forget(deployment, container, identity)
        check_health(deployment)
        container.lose_volume()
    check_locks(deployment)
    deployment.containers += reversed(removed)
    deployment.start(*removed)


def node_id(container: Container) -> str:
    with container.connect() as client:
        return client.members()[0]["id"]


def forget(deployment: Deployment, gone: Container, identity: str) -> None:
    """Forget a former member by its name, and wait until it has been replaced as a voter."""
    other = next(it for it in deployment.containers if it is not gone)
    wait_on_all(
        deployment, lambda it: (identity, "alive") in [(m["id"], m["state"]) for m in it.members()], False
    )
    result = other.execute("peernode", "forget", gone.spec.hostname)
    assert result.returncode == 0, result.stderr

    def is_voter(client: Client) -> bool:
        keyspaces = (client.call("keyspace.show", name=name) for name in ("locks", "bank"))
        return any(voter["id"] == identity for it in keyspaces for voter in it["voters"])

    wait_on_all(deployment, is_voter, False)


def check_members(deployment: Deployment) -> None:
    """Wait until every node sees exactly the running nodes as alive, at their current addresses."""
    expected = sorted((it.spec.hostname, f"{it.host.address}:7755") for it in deployment.containers)
    wait_on_all(
        deployment,
        lambda client: sorted(
            (it["name"], it["address"]) for it in client.members() if it["state"] == "alive"
        ),
        expected,
    )


def check_health(deployment: Deployment) -> None:
    wait_on_all(deployment, lambda client: client.health()["reasons"], [])
    assert deployment.containers[0].execute(*HEALTH_CHECK).returncode == 0


def check_locks(deployment: Deployment, fence: int = -1) -> int:
    """Check that each node gets a lock, excludes the next one, and has a higher fencing token. Return the last."""
    containers = deployment.containers
    for holder, rival in zip(containers, containers[1:] + containers[:1], strict=True):
        with (
            holder.connect() as one,
            rival.connect() as other,
            one.lock("job", ttl=DEADLINE_S, wait=DEADLINE_S) as lease,
        ):
            assert lease.fence > fence
            fence = lease.fence
            with pytest.raises(Conflict), other.lock("job", wait=0):
                pass
    return fence


def check_writes(deployment: Deployment, acknowledged: list[tuple[str, bytes]]) -> None:
    def missing(client: Client) -> set[tuple[str, bytes]]:
        found = {
            (name, it.key) for name in KEYSPACES for it in client.scan(keyspace=name) if it.value == it.key
        }
        return set(acknowledged) - found

    wait_on_all(deployment, missing, set())


def wait_on_all(deployment: Deployment, read: Callable[[Client], object], expected: object) -> None:
    for container in deployment.containers:
        with container.connect() as client:
            try:
                wait_until(lambda: read(client) == expected, what=f"{expected} on {container.spec.hostname}")
            except AssertionError as error:
                error.add_note(f"found: {read(client)}")
                raise


@contextmanager
def writing(deployment: Deployment, acknowledged: list[tuple[str, bytes]]) -> Iterator[None]:
    """Keep writing new keys over HTTP to every node and keyspace, and record those that were acknowledged."""
    stop, before = threading.Event(), len(acknowledged)

    def write(container: Container, keyspace: str) -> None:
        for number in count():
            if stop.wait(0.1):
                return
            key = f"{before}-{container.spec.hostname}-{number}"
            if container.request("PUT", f"/v1/kv/{key}?{KEYSPACES[keyspace]}", key.encode()) == 200:
                acknowledged.append((keyspace, key.encode()))

    with ThreadPoolExecutor(len(deployment.containers) * len(KEYSPACES)) as pool:
        writers = [pool.submit(write, it, name) for it in deployment.containers for name in KEYSPACES]
        try:
            wait_until(lambda: {name for name, _ in acknowledged[before:]} == set(KEYSPACES), what="writes")
            yield
        finally:
            stop.set()
    for writer in writers:
        writer.result()
