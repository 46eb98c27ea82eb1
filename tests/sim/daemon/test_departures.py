"""When `leave` responds, and what no longer waits for a member that has left, on whole daemons in virtual time."""

import shutil

import pytest
import trio

from peernode.admin import membership_changes as changes
from peernode.admin.claims.methods import CLAIMS
from peernode.protocol.inputs import Put, WaitForHeads
from peernode.protocol.outcomes import Done

from ...root_api import root_api
from .idle_clusters import ask, call
from .network import HOST
from .profiled_clusters import start_cluster
from .simulation import Host, simulate


async def leave(host: Host) -> None:
    HOST.set(host.ip)
    await call(host, changes.leave, changes.ClusterLeave(wait=True))


async def depart(host: Host) -> None:
    await leave(host)
    await host.stop()


@pytest.mark.parametrize("profiles", ["lan lan", "lan lan lan"])
def test_forget_succeeds_as_soon_as_leave_has_responded(tmp_path, profiles) -> None:
    """With `wait`, the response follows the acknowledgements of the members, which then all forget the node."""

    async def scenario(simulation) -> None:
        *others, leaver = await start_cluster(simulation, profiles)
        await leave(leaver)
        assert {it.state_of(leaver) for it in others} == {"left"}
        await call(others[0], changes.forget, changes.ClusterForget(leaver.name))
        await trio.sleep(5)
        assert {it.state_of(leaver) for it in others} == {None}

    simulate(1, tmp_path, scenario)


@pytest.mark.parametrize(("end", "is_satisfied"), [(depart, True), (Host.stop, False)])
def test_token_of_a_lost_write_waits_only_for_members_that_are_expected_back(
    tmp_path, end, is_satisfied
) -> None:
    """A write in memory is lost in a crash. A stopped member might hold it, but one that has left does not count."""

    async def scenario(simulation) -> None:
        writer, other, absent = await start_cluster(simulation, "lan lan lan")
        await end(absent)
        await ask(writer, lambda ref: Put(ref, "default", b"first", b"1", in_memory=True))
        await trio.sleep(0.1)
        await ask(writer, lambda ref: Put(ref, "default", b"lost", b"1", in_memory=True))
        token = tuple(writer.runtime.node.root_store.token_heads)
        await writer.kill()
        await writer.start()
        await trio.sleep(3)
        for host in (writer, other):
            assert (await host.ask(lambda ref: WaitForHeads(ref, token)) == Done()) == is_satisfied

    simulate(1, tmp_path, scenario)


def test_restored_cluster_does_not_wait_for_a_departed_member(tmp_path) -> None:
    """Two copies of data directories become ready by comparing with each other."""

    async def scenario(simulation) -> None:
        *hosts, leaver = await start_cluster(simulation, "lan lan lan")
        await depart(leaver)
        await trio.sleep(3)
        for host in hosts:
            await host.stop()
            shutil.copytree(host.directory.rename(tmp_path / f"old-{host.name}"), host.directory)
        for host in hosts:
            host.launch()
        await simulation.until(lambda: all(it.is_ready for it in hosts), "the start")
        await trio.sleep(3)
        assert [it.runtime.node.claims.unready_reasons() for it in hosts] == [[], []]

    simulate(1, tmp_path, scenario)


def test_last_member_is_ok_to_stop(tmp_path) -> None:
    """A node whose only peer has left gets the warning of a single node, and no refusal."""

    async def scenario(simulation) -> None:
        last, leaver = await start_cluster(simulation, "lan lan")
        await depart(leaver)
        verdict = await CLAIMS.get(root_api(last.runtime)).stop_verdict(last.runtime.node.own_reports())
        assert (verdict.reasons, len(verdict.warnings)) == ([], 1)

    simulate(1, tmp_path, scenario)
