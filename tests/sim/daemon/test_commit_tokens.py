"""The token of a commit reads nothing older, on whole daemons in virtual time. See commit_tokens.py."""

import pytest

from peernode.api import session_tokens
from peernode.protocol.commit import coordinator
from peernode.protocol.commit.cuts.reports import Reporter
from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.kv.reads import KeyReader
from peernode.protocol.membership.cluster_view import ClusterView
from peernode.protocol.recovery.write_gate import WriteGate

from ..cluster.scripted import keep_lineages
from ..mutation import caught_by, during, mutants_of, noop
from . import commit_tokens as scenarios


@pytest.mark.long(except_for=["power_cut", "full_disk", "crash_of_the_only_node"])
@pytest.mark.parametrize("run", scenarios.SCENARIOS, ids=lambda run: run.__name__)
def test_token_of_a_commit_reads_nothing_older(run) -> None:
    """Gets, listings and watches on all nodes wait for the commit, and then return it."""
    run()


@pytest.mark.long
@pytest.mark.seeds(10, sample=1)
def test_token_of_a_commit_reads_nothing_older_with_other_timings(seed: int) -> None:
    """The scenarios do not depend on the delays of one seed."""
    for run in scenarios.SCENARIOS:
        run(2 + seed)


@caught_by(scenarios.power_cut, "T1")
def gives_up_with_the_run(patch):
    """A reader stops waiting once it has all surviving entries of the issuer's run."""
    during(patch, KeyReader, "_must_wait_for", KeyReader, "may_outlive_entries", False)


@caught_by(scenarios.full_disk, "T1")
@caught_by(scenarios.lost_read_repair, "T1")
def keeps_lineage_after_failed_commit(patch):
    """Later writes pass the sequence numbers that a failed commit has lost."""
    patch.setattr(WriteGate, "abandon_lineage", noop)


@caught_by(scenarios.crash_of_the_coordinator, "T1")
def keeps_lineage_after_crash(patch):
    """Later writes take the sequence numbers that a crash has lost."""
    keep_lineages(patch)


@caught_by(scenarios.crash_of_the_coordinator, "T1")
def voters_report_while_in_doubt(patch):
    """The voters report to a reader before they have recovered the commit."""
    patch.setattr(Reporter, "_in_doubt", lambda *_: set())


@caught_by(scenarios.full_disk, "T2")
def waits_for_ever(patch):
    """A reader never stops waiting for a lost entry."""
    patch.setattr(KeyReader, "release", noop)


@caught_by(scenarios.coordinator_is_forgotten, "T2")
def waits_for_a_forgotten_member(patch):
    """A reader waits for a report from a writer that is no longer a member."""
    patch.setattr(ClusterView, "is_removed", lambda *_: False)


@caught_by(scenarios.duplicate_without_values, "T1")
def acknowledges_duplicate_without_values(patch):
    """A retry is acknowledged although its values could not be fetched."""
    patch.setattr(coordinator, "InDoubt", lambda txid: TxnCommitted(txid, 1))


@caught_by(scenarios.too_many_reads_wait, "T1")
def refusal_replaces_the_token(patch):
    """A request that could not wait fails with the node's own token."""
    patch.setattr(session_tokens, "is_refused_wait", lambda _: False)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()
