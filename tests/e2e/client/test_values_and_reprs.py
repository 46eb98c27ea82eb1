"""Tests of what a person sees of values, clients, watches and locks."""

from collections.abc import Iterator

import anyio
import pytest

import peernode

from ...waiting import DEADLINE_S
from ..access.users import add_user
from ..harness.daemons import Daemon, daemons_in
from .background_forms import opened


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("reprs")) as daemons, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PEERNODE_HOME", str(daemons.home))
        yield daemons("a").start()


def test_an_item_gives_its_value_as_text_and_json(daemon: Daemon) -> None:
    """A flag that is set to `false` is false, and a value that is not text raises `ValueError`."""
    with daemon.connect() as node:
        node.put_many({"flag": "false", "name": "Zoë", "raw": b"\xff"})
        flag, name, raw = node.scan()
    assert (flag.json(), name.text) == (False, "Zoë")
    for convert in (name.json, raw.json, lambda: raw.text):
        with pytest.raises(ValueError):
            convert()


@pytest.mark.parametrize("form", ["blocking", "async"])
def test_watches_and_locks_name_their_subject(daemon: Daemon, form: str) -> None:
    """A watch shows its prefix and keyspace, and a lock its name and fencing token."""
    with opened(form, daemon, "watch", "config/") as watch, opened(form, daemon, "lock", "deploy") as lease:
        assert repr(watch).endswith("Changes of 'config/' in the keyspace default>")
        assert repr(lease).startswith(f"<Lease of 'deploy': fence={lease.fence}, left_s=")


def test_clients_name_their_daemon_and_no_secret(daemon: Daemon) -> None:
    """No form shows its password or ticket, and a lazy one does not look for its daemon."""
    with daemon.connect() as owner:
        password = add_user(owner, "ann", "read --keyspace default")
        ticket = owner.call("ticket.create", client=True)["ticket"]
    assert repr(owner) == f"<Client of {owner.path}, closed>"
    options = {"password": password, "timeout_s": DEADLINE_S}
    with peernode.connect_sync(ticket=ticket, lazy=True, **options) as remote:
        assert repr(remote) == "<Client without a daemon yet>"
        remote.get("flag")
        assert repr(remote).startswith("<Client of ticket:")
        assert ticket[-20:] not in repr(remote) and password not in repr(remote)
    with peernode.Cluster(["a"], **options) as pool:
        pool.get("flag")
        assert repr(pool) == "<Cluster that has used the nodes ['a']>"

    async def shown(opening) -> str:
        async with opening as client:
            await client.get("flag")
            return repr(client)

    assert anyio.run(shown, peernode.connect(node="a", **options)) == f"<AsyncClient of {owner.path}>"
    assert anyio.run(shown, peernode.Cluster(["a"], **options)).endswith("the nodes ['a']>")
