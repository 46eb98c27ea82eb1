"""Starts a node from a cluster secret: issues its certificates, and keeps resolving the names of its seeds.

protocol/lifecycle/formation.py decides when such nodes have become a cluster.
"""

from contextlib import suppress

import trio

from peernode.protocol.identity.certificates import cluster_of
from peernode.protocol.identity.cluster_secret import ClusterSecret
from peernode.protocol.lifecycle.known_peers import SeedsResolved
from peernode.protocol.limits import MEMBERS_MAX
from peernode.protocol.membership.table import MemberState

from ..limits import SEED_LOOKUP_IDLE_S, SEED_LOOKUP_METERED_S, SEED_LOOKUP_S
from ..net.address import look_up
from ..run_options import RunOptions
from ..runtime.data_dir import DataDir
from ..runtime.runtime import Runtime
from ..runtime.secret_file import SecretFileError, read_secret
from ..runtime.time_and_random import Environment, sleep_aligned
from .console import print_notice, warn_if_public
from .fatal_errors import InvalidOption, caused_by_option


@caused_by_option("secret_file", "expect")
def load_secret(options: RunOptions) -> ClusterSecret | None:
    """Read the file of `--secret-file`, if any, and check the options that depend on it. Raises `StartError`."""
    if (path := options.secret_file) is None:
        if options.expect is not None:
            hint = "create one with: peernode secret create FILE --new-key cluster.key"
            raise InvalidOption("--expect requires a cluster secret, given with --secret-file", hint)
        return None
    if options.ticket is not None:
        raise InvalidOption("--secret-file and --ticket cannot be combined", "leave out the ticket")
    if options.expect is not None and options.expect > MEMBERS_MAX:
        raise InvalidOption(f"--expect is too large: a cluster has at most {MEMBERS_MAX} members")
    try:
        secret = read_secret(path)
    except SecretFileError as error:
        raise InvalidOption(str(error), error.hint) from None
    warn_if_public(path, "secret file", "join the cluster")
    return secret


@caused_by_option("secret_file")
def enroll(data_dir: DataDir, secret: ClusterSecret, environment: Environment) -> None:
    """Issue the certificates of a new node, or check that a member belongs to the secret's cluster.

    A node that never completed its first sync switches to the current secret, because its earlier one may have been
    retired. If it stores nothing, it even switches to the secret of another cluster. Raises `StartError`.
    """
    is_foreign = data_dir.is_member and cluster_of(data_dir.chains().chain) != secret.cluster_id
    if is_foreign and data_dir.is_unformed_and_empty():
        print_notice("switching to the cluster of the new secret: this node never joined the previous one")
        data_dir.forget_cluster()
    if data_dir.is_member:
        chain = data_dir.chains().chain
        if is_foreign:
            raise InvalidOption(
                f"the secret is for another cluster ({secret.cluster_id.hex()}) than the node in {data_dir.path} "
                f"({cluster_of(chain).hex()})",
                "use a secret of the node's cluster (peernode secret create FILE --key cluster.key), "
                "or an empty data directory",
            )
        if chain[1:] == secret.chain or not data_dir.is_from_secret or data_dir.known_peers() is not None:
            return
    node_key = data_dir.node_key(environment.entropy(32))
    data_dir.mark_as_from_secret()
    data_dir.save_membership(secret.issue(node_key.node_id))


async def resolve_seeds(runtime: Runtime, seeds: tuple[str, ...]) -> None:
    """Report all current addresses of the seeds to the core, until cancelled.

    Dialing a name connects only to the address that responds first. Nodes that share one name would form separate
    pairs that way, both at their first start and after all of them have received new addresses.
    """
    random, node = runtime.environment.random(), runtime.node
    answers: dict[str, list[str]] = {}

    async def refresh(seed: str) -> None:
        # After a failure the previous answer stays in use. Dialing the name itself reports the error.
        with suppress(OSError, ValueError):
            answers[seed] = (await look_up(seed))[:MEMBERS_MAX]

    while True:
        async with trio.open_nursery() as nursery:
            for seed in seeds:
                nursery.start_soon(refresh, seed)
        found = {address for answer in answers.values() for address in answer}
        runtime.dispatch(SeedsResolved(tuple(random.sample(sorted(found), len(found)))))
        states = {member.state for member in node.members.values()}
        is_complete = states == {MemberState.ALIVE} and not node.root_store.completeness.awaits_first_sync
        await trio.sleep(SEED_LOOKUP_IDLE_S if is_complete else SEED_LOOKUP_S)
        if node.record.is_metered and not node.root_store.completeness.awaits_first_sync:
            with trio.move_on_after(SEED_LOOKUP_METERED_S):
                while any(member.state is MemberState.ALIVE for member in node.members.values()):
                    await sleep_aligned(SEED_LOOKUP_S)
