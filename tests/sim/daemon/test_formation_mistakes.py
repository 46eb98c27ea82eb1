"""Mistakes and accidents in unattended deployments, as users of Consul, k3s and RabbitMQ have reported them."""

import shutil
from contextlib import closing

import pytest
import trio

from peernode.admin.diagnostics.health import check_members, health_findings
from peernode.daemon.fatal_errors import StartError
from peernode.daemon.secret_start import enroll
from peernode.protocol.errors import RequestError
from peernode.protocol.identity import tickets
from peernode.protocol.identity.cluster_secret import ClusterSecret
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.inputs import SkipFirstSync
from peernode.protocol.kv.keyspace_admin import find_members
from peernode.protocol.types import node_text
from peernode.runtime.data_dir import DataDir

from ...root_api import root_api
from .formation import Deployment
from .simulation import PORT, simulate

OTHER_SECRET = ClusterSecret.create(NodeKey.from_seed(b"x" * 32), b"y" * 32)


def api_of(host):
    return root_api(host.runtime, (host.ip, PORT), str(host.directory))


def health(host):
    return "\n".join(it["text"] for it in health_findings(api_of(host)))


async def launch(*hosts):
    """Start the daemons, and run them for five seconds of simulated time."""
    for host in hosts:
        host.launch()
    await trio.sleep(5)


def test_node_that_is_its_own_seed_reports_no_clone(tmp_path):
    """A node's connections to itself are not mistaken for connections to a clone."""

    async def scenario(simulation):
        await launch(host := Deployment(simulation, 2).hosts[0])
        assert "cloned" not in health(host)

    simulate(0, tmp_path, scenario)


def test_cloned_data_directory_is_reported(tmp_path):
    """Two machines from an image with a data directory say why they do not form a cluster."""

    async def scenario(simulation):
        original, clone = Deployment(simulation, 2).hosts
        await launch(original)
        await original.stop()
        shutil.copytree(original.directory, clone.directory)
        await launch(original, clone)
        assert f"{original.ip}:{PORT} has this node's id" in health(clone)

    simulate(0, tmp_path, scenario)


def test_wrong_secret_is_reported_and_can_be_corrected(tmp_path):
    """A node with the secret of another cluster names the cause, and joins once the file has been replaced."""

    async def scenario(simulation):
        deployment = Deployment(simulation, 2)
        right, wrong = deployment.hosts
        wrong.secret = OTHER_SECRET
        await launch(right, wrong)
        assert "the same secret file" in health(wrong)
        assert "--ticket" not in wrong.log.getvalue()
        await wrong.stop()
        wrong.secret = right.secret
        wrong.launch()
        await deployment.wait_for_one_cluster()

    simulate(0, tmp_path, scenario)


@pytest.mark.parametrize("has_formed", [True, False])
def test_used_node_rejects_the_secret_of_another_cluster(tmp_path, has_formed):
    """A node keeps its database if it has formed a cluster, or has accepted a write while it was forming."""

    async def scenario(simulation):
        await launch(host := Deployment(simulation, 1 if has_formed else 2).hosts[0])
        if not has_formed:
            await host.put(b"key", b"value")
        await host.stop()
        (host.directory / "others").unlink(missing_ok=True)  # a crash may precede its creation
        with closing(DataDir(host.directory)) as data_dir, pytest.raises(StartError, match="another cluster"):
            enroll(data_dir, OTHER_SECRET, host.environment)

    simulate(0, tmp_path, scenario)


def test_secret_given_as_a_ticket():
    """A secret in place of a ticket is not mistaken for the ticket of a newer version."""
    assert "--secret-file" in tickets.parse(OTHER_SECRET.text()).hint


def test_witness_cannot_skip_the_formation(tmp_path):
    """A witness explains what it waits for, and refuses `sync skip`, which would block all other nodes."""

    async def scenario(simulation):
        deployment = Deployment(simulation, 2)
        full, witness = deployment.hosts
        witness.is_witness, witness.expected_members = True, 1
        await launch(witness)
        assert isinstance(await witness.ask(SkipFirstSync), RequestError)
        assert "waiting for a full member" in health(witness)
        full.launch()
        await deployment.wait_for_one_cluster()

    simulate(0, tmp_path, scenario)


def test_name_after_a_lost_volume(tmp_path):
    """The name selects the new member as a voter, `health` blames the old one, and `revoke` does not guess."""

    async def scenario(simulation):
        survivor, _, replaced = hosts = Deployment(simulation, 3).hosts
        await launch(*hosts)
        old_id = node_text(replaced.runtime.keys.node_id)[:8]
        await replaced.kill()
        shutil.rmtree(replaced.directory)
        await trio.sleep(2)
        await launch(replaced)
        api = api_of(survivor)
        (finding,) = check_members(api)
        assert finding["about"] != replaced.name, (
            "`doctor` would take this for a broken link to the new member"
        )
        assert f"peernode forget {old_id}" in finding["text"]
        (chosen,) = find_members(
            survivor.runtime.core.components.membership.voter_candidates(), (replaced.name,)
        )
        assert chosen.voter.node == replaced.runtime.keys.node_id
        assert "ambiguous" in api.node.prepare_revocation(replaced.name, api.now()).message

    simulate(0, tmp_path, scenario)
