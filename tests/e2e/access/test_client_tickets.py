"""Remote clients: the rights that a user's ticket gives, and how admitted clients are listed and removed."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import peernode
from peernode import NotAllowed, PeernodeError
from peernode.client import Client
from peernode.client.tunnel.client_certificate import credential_for_sync, read_ticket
from peernode.method_table import METHOD_TABLE
from peernode.protocol.identity.certificates import cluster_id_of, from_pem

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in
from ..harness.ordering import await_first_syncs
from ..membership.invitations import tickets
from ..sharding.deadlines import PATIENT
from .tunnels import through, whoami
from .users import add_user, grant_params

GRANT = "write --keyspace default --prefix app/"
Machine = Callable[[str], None]


def start_pair(daemons: Daemons, *options: str) -> tuple[Daemon, Daemon]:
    """Start two members that do not suspect each other after a stall, because a ticket names only live members."""
    a = daemons("a").start(*options, prefix=PATIENT)
    b = daemons("b").start(*options, "--seed", a.address, prefix=PATIENT)
    wait_until(lambda: a.state_of("b") == "alive")
    await_first_syncs(a, b)
    return a, b


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("tickets")) as daemons:
        start_pair(daemons)
        yield daemons


@pytest.fixture
def owner(cluster: Daemons) -> Iterator[Client]:
    with cluster.all[0].connect() as client:
        yield client


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    """Return a function that selects the machine, and so the key, of the clients that connect from then on."""

    def select(name: str) -> None:
        monkeypatch.setenv("PEERNODE_HOME", str(tmp_path / name))

    select("first")
    return select


def listed(daemon: Daemon, created: dict[str, Any]) -> dict[str, Any]:
    return next((it for it in tickets(daemon) if it["id"] == created["id"]), {})


def test_client_has_only_the_rights_of_its_user(cluster: Daemons, owner: Client, tmp_path: Path) -> None:
    """That also holds through `tunnel`, and the password of another user does not widen them."""
    own, other = add_user(owner, "app", GRANT), add_user(owner, "ops", "admin --all-keyspaces")
    owner.put("secret", "v")
    ticket = cluster.command("invite", "--client", "--user", "app", "--node", "a").stdout.strip()
    path = tmp_path / "tunnel.sock"
    command = [sys.executable, "-P", "-m", "peernode", "tunnel", "--ticket", ticket, str(path)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tunnel:
        try:
            assert tunnel.stderr is not None
            assert "ready" in tunnel.stderr.readline()
            with (
                Client(path, timeout_s=DEADLINE_S) as tunnelled,
                peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S) as direct,
            ):
                for client in (tunnelled, direct):
                    assert_restricted(client, other)
                    assert client.call("auth.login", password=own)["user"] == "app"
                    assert_restricted(client, other)
        finally:
            tunnel.terminate()


def assert_restricted(client: Client, other_password: str) -> None:
    for password in (other_password, ""):
        with pytest.raises(NotAllowed):
            client.call("auth.login", password=password)
    client.put("app/k", "v")
    with pytest.raises(NotAllowed, match="without the grant"):
        client.get("secret")
    for method in (it for it in METHOD_TABLE if it.startswith(("ticket.", "user."))):
        with pytest.raises(NotAllowed):
            client.call(method)


def test_any_member_redeems_and_lists_a_users_ticket(
    cluster: Daemons, owner: Client, machine: Machine, tmp_path: Path
) -> None:
    """The certificate names the ticket, a repeated redemption is free, and the issuer counts the use."""
    a, b = cluster.all
    add_user(owner, "roaming")
    created = owner.call("ticket.create", user="roaming")
    wait_until(lambda: listed(b, created))
    credential_for_sync(through(created, b))
    (chain,) = tmp_path.glob("first/.programs/*/chain.pem")
    chain.unlink()
    assert whoami(through(created, b)) == "roaming"

    (client,) = wait_until(lambda: listed(a, created)["admitted"])
    cluster_id = cluster_id_of(read_ticket(created["ticket"]).cluster_key).hex()
    assert (
        f"peernode-user://{cluster_id}/{client}/{created['id']}".encode() in from_pem(chain.read_bytes())[0]
    )
    table = cluster.command("ticket", "list", "--node", "a").stdout
    assert [client, created["id"], "roaming"] in map(str.split, table.splitlines())
    machine("second")
    with pytest.raises(NotAllowed, match="used up"):
        whoami(created["ticket"])


@pytest.mark.parametrize("way", ["ticket", "credential", "client", "user", "cluster-key"])
def test_revocation_disconnects_a_users_client(
    cluster: Daemons, owner: Client, machine: Machine, way: str
) -> None:
    """It is cut off at another member, and returns neither with its certificate nor under a new key."""
    a, b = cluster.all
    add_user(owner, way, "read --topics news")
    created = owner.call("ticket.create", user=way, uses=2)
    wait_until(lambda: listed(b, created))
    ticket = through(created, b)
    with peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S) as node, node.subscribe("news") as events:
        (client,) = wait_until(lambda: listed(a, created)["admitted"])
        method, params = {
            "ticket": ("ticket.revoke", {"id": created["id"]}),
            "credential": ("user.revoke", {"name": way, "id": created["id"]}),
            "client": ("user.revoke", {"name": way, "id": client}),
            "user": ("user.remove", {"name": way}),
            "cluster-key": ("cluster.revoke", {"name": client}),
        }[way]
        owner.call(method, **params, **({} if way == "cluster-key" else {"wait_ms": 0}))
        with pytest.raises(NotAllowed, match="no longer has access"):
            events.hear(DEADLINE_S)
    add_user(owner, way, "read --topics news")
    assert not listed(a, created).get("admitted")
    for name in ("first", "second"):
        machine(name)
        with pytest.raises(NotAllowed):
            whoami(ticket)


def test_revoking_one_client_keeps_the_others(cluster: Daemons, owner: Client, machine: Machine) -> None:
    """`user revoke` with a client's id does not affect other clients of the same ticket."""
    add_user(owner, "fleet")
    created = owner.call("ticket.create", user="fleet", uses=2)
    credential_for_sync(created["ticket"])
    (first,) = wait_until(lambda: listed(cluster.all[0], created)["admitted"])
    machine("second")
    credential_for_sync(created["ticket"])
    owner.call("user.revoke", name="fleet", id=first, wait_ms=0)
    assert whoami(created["ticket"]) == "fleet"


@pytest.mark.parametrize(("name", "code"), [("", "invalid"), ("default", "invalid"), ("nobody", "not_found")])
def test_ticket_needs_an_existing_user(owner: Client, name: str, code: str) -> None:
    """An empty or unknown name never results in a ticket with all rights."""
    with pytest.raises(PeernodeError) as raised:
        owner.call("ticket.create", client=True, user=name)
    assert raised.value.code == code


def test_node_cannot_be_invited_as_a_user(cluster: Daemons) -> None:
    """`--user` without `--client` is a usage error, instead of printing a ticket with all rights."""
    done = cluster.command("invite", "--user", "app", "--node", "a")
    assert (done.returncode, done.stdout) == (2, "")


def test_admitted_clients_stay_listed_until_each_is_revoked(
    cluster: Daemons, owner: Client, machine: Machine
) -> None:
    """`ticket revoke` names the clients of a ticket without a user, and all members keep their ids."""
    a, b = cluster.all
    created = owner.call("ticket.create", client=True, uses=3)
    for name in ("first", "second"):
        machine(name)
        credential_for_sync(created["ticket"])
    wait_until(lambda: len(listed(b, created).get("admitted", ())) == 2)
    first, second = listed(b, created)["admitted"]

    notice = cluster.command("ticket", "revoke", created["id"], "--node", "b").stderr
    assert notice.endswith(f"peernode revoke {first}\npeernode revoke {second}\n")
    wait_until(lambda: listed(a, created)["state"] == listed(b, created)["state"] == "over")
    assert listed(b, created)["expires_ms"] == created["expires_ms"]
    owner.call("cluster.revoke", name=first)
    wait_until(lambda: listed(a, created)["admitted"] == listed(b, created)["admitted"] == [second])
    assert owner.call("ticket.revoke", id=created["id"])["admitted"] == [second]
    owner.call("cluster.revoke", name=second)
    wait_until(lambda: listed(a, created) == listed(b, created) == {})


def test_users_ticket_works_without_its_issuer_where_users_are_required(daemons: Daemons) -> None:
    """It needs no password, unlike a ticket without a user, and the client follows the user's grants."""
    a, b = start_pair(daemons, "--require-user")
    with a.connect() as owner:
        add_user(owner, "app", GRANT)
        plain, created = owner.call("ticket.create", client=True), owner.call("ticket.create", user="app")
    wait_until(lambda: listed(b, plain) and listed(b, created))
    a.kill()
    with pytest.raises(NotAllowed, match="--require-user"):
        whoami(plain["ticket"])
    with (
        peernode.connect_sync(ticket=created["ticket"], timeout_s=DEADLINE_S) as client,
        client.watch("app/") as changes,
    ):
        with b.connect() as owner:
            owner.call("user.ungrant", name="app", wait_ms=0, **grant_params(GRANT))
            owner.put("app/later", "v")
        with pytest.raises(NotAllowed, match="without the grant"):
            next(iter(changes))
