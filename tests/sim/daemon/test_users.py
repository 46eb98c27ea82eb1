"""Changes of users on simulated daemons: concurrent requests, limits, confirmations, restarts and wrong clocks."""

import pytest
import trio
from msgspec.structs import replace

from peernode.daemon import serve
from peernode.protocol.access import changes
from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.access.rows import AccessRow, UserCredential
from peernode.protocol.inputs import Delete
from peernode.protocol.keyspaces.definitions import DEFAULT_ID

from .formation import Deployment
from .simulation import simulate
from .user_changes import ADD, REMOVE, change, start


def grant(prefix):
    return AccessRow("app", grant=Permission(Level.READ, Scope.TOPICS, prefix=prefix))


def password(text, user="app"):
    return AccessRow(user, credential=UserCredential.of_password(text))


def has_user(host):
    return host.runtime.node.users.user("app") is not None


@pytest.fixture
def configure(monkeypatch):
    config_of = serve.config_of
    return lambda **fields: monkeypatch.setattr(
        serve, "config_of", lambda it: replace(config_of(it), **fields)
    )


def test_simultaneous_changes_apply_in_order(tmp_path):
    """A request sees the effect of earlier ones that are only staged."""

    async def scenario(simulation):
        (host,) = await start(simulation, 1)
        assert await change(host, ADD, ADD, grant(b"a"), grant(b"a")) == [True, False, True, False]
        assert await change(host, REMOVE, REMOVE, ADD, AccessRow("other")) == [True, False, True, True]
        assert await change(host, password(b"p"), password(b"p", "other")) == [True, "conflict"]
        assert host.runtime.node.users.user("app").rights.grants == frozenset()

    simulate(0, tmp_path, scenario)


def test_limits_refuse_only_new_additions(tmp_path, monkeypatch):
    """Staged rows count towards the limit. Removals and repeated additions succeed beyond it."""
    for name, limit in {"ACCESS_ROWS_MAX": 4, "USER_GRANTS_MAX": 1, "USER_CREDENTIALS_MAX": 1}.items():
        monkeypatch.setattr(changes, name, limit)

    async def scenario(simulation):
        (host,) = await start(simulation, 1)
        await change(host, ADD)
        for pair in ((grant(b"a"), grant(b"b")), (password(b"a"), password(b"b")), map(AccessRow, "ab")):
            assert await change(host, *pair) == [True, "too_large"]
        rows = (grant(b"a"), password(b"a"), ADD)
        assert await change(host, *rows) == 3 * [False]
        assert await change(host, *(replace(it, is_removal=True) for it in rows)) == 3 * [True]

    simulate(0, tmp_path, scenario)


def test_removal_waits_for_members_without_a_link(tmp_path, configure):
    """Beyond a full mesh, success means that all members hold the row, and one silent member is a timeout."""
    configure(mesh_max=3, idle_link_s=1.0)

    async def scenario(simulation):
        first, *others = await start(simulation, 9)

        def unlinked():
            return [it for it in others if not first.runtime.node.is_linked(it.runtime.keys.node_id)]

        await simulation.until(unlinked, "a partial mesh")
        await change(first, ADD, AccessRow("other"))
        await simulation.until(lambda: all(map(has_user, others)), "the user to spread")
        assert await change(first, REMOVE) == [True]
        assert not any(map(has_user, others))
        await simulation.until(unlinked, "a link of the removal to become idle")
        await unlinked()[0].kill()
        assert await change(first, AccessRow("other", is_removal=True), wait_ms=1000) == ["timeout"]

    simulate(0, tmp_path, scenario)


def test_removal_is_confirmed_around_a_cut_link(tmp_path):
    """A member that is reachable only through a third one is not reported as missing."""

    async def scenario(simulation):
        first, _, last = await start(simulation, 3)
        await change(first, ADD)
        simulation.network.cut(first.ip, last.ip)
        await simulation.until(lambda: first.state_of(last) == "suspect", "the cut to be noticed")
        assert await change(first, REMOVE) == [True] and not has_user(last)

    simulate(0, tmp_path, scenario)


def test_witness_takes_part_but_is_not_required(tmp_path):
    """Changes reach a witness and can be made on it, without waiting for a timeout. A lost one fails no removal."""

    async def scenario(simulation):
        first, _, witness = hosts = await start(simulation, 3, has_witness=True)
        for host in (first, witness):
            with trio.fail_after(2):
                assert await change(host, ADD) == [True] and all(map(has_user, hosts))
                assert await change(host, REMOVE) == [True] and not any(map(has_user, hosts))
                assert await change(host, REMOVE) == [False]
        await witness.kill()
        assert await change(first, ADD, REMOVE) == [True, True]

    simulate(0, tmp_path, scenario)


def test_restarted_node_syncs_before_it_logs_users_in(tmp_path):
    """It does not serve a user that was removed while it was down. Without peers, it serves once it is ready."""

    async def scenario(simulation):
        deployment = Deployment(simulation, 2)
        first, second = deployment.hosts
        for host in deployment.hosts:
            host.launch()
        await deployment.wait_for_one_cluster()
        await trio.sleep(3)
        await change(first, ADD)
        await second.kill()
        assert await change(first, REMOVE, wait_ms=100) == ["timeout"]
        deployment.partition([second])
        second.launch()
        await trio.sleep(0.5)
        assert has_user(second) and second.runtime.node.users_error is not None
        await simulation.until(lambda: second.is_ready, "the node to stop waiting")
        assert second.runtime.node.users_error is None

    simulate(0, tmp_path, scenario)


def test_removal_outlives_clock_repair_and_garbage_collection(tmp_path, configure):
    """A removal that was written with a clock far ahead stays in effect, also for a node that joins after a purge."""
    configure(tombstone_age_s=2.0, tombstones_kept=0)

    async def scenario(simulation):
        first, *others = hosts = await start(simulation, 3)
        await change(first, ADD)
        await first.kill()
        for other in others:
            simulation.network.cut(first.ip, other.ip)
        first.environment.skew_ms = 86_400_000
        await first.start()
        assert await change(first, REMOVE, wait_ms=0) == [True]
        simulation.network.heal()
        await simulation.until(lambda: "clock.mended" in first.log.getvalue(), "the clock repair")
        await others[0].put(b"key", b"value")
        await others[0].ask(lambda ref: Delete(ref, "default", b"key"))
        await simulation.until(
            lambda: not any(it.runtime.node.root_store.newest(DEFAULT_ID, b"key") for it in hosts), "a purge"
        )
        await simulation.host("late").start(await others[0].ticket(uses=1))
        assert all(len(it.runtime.node.users.rows) == 2 and not has_user(it) for it in simulation.hosts)

    simulate(0, tmp_path, scenario)
