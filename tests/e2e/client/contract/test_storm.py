"""Runs the storm against every form of the client, and against broken clients."""

import anyio
import pytest

from peernode.async_client.socket_connection import AsyncConnection
from peernode.client.transaction import TransactionBuffer
from peernode.pool.route import NodeRouter

from .forms import FORMS, Form
from .storm import Storm, Violation

ALWAYS = ("blocking", "asyncio", "blocking-cluster-ticket", "trio-cluster-ticket")


@pytest.mark.parametrize(
    "form",
    [
        pytest.param(form, id=form.name, marks=() if form.name in ALWAYS else pytest.mark.long)
        for form in FORMS
    ],
)
@pytest.mark.seeds(20, sample=1)
def test_storm(form, three, seed):
    """Through bursts, cancellations, stalls and kills, every caller gets an answer, and every answer is true."""
    form.run(Storm(three, form, seed).run)


def reads_only_after_sending(patch):
    patch.setattr(AsyncConnection, "_wait_either", lambda self: anyio.wait_writable(self._sock))


def accepts_changes_after_a_commit(patch):
    patch.setattr(TransactionBuffer, "_key_to_change", TransactionBuffer._named_key)


def waits_for_lost_writes_forever(patch):
    patch.setattr(NodeRouter, "_give_up_lost_writes", lambda self, error: None)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "form", "invariant"),
    [
        (reads_only_after_sending, Form("asyncio", False, False), "S1"),
        (accepts_changes_after_a_commit, Form(None, False, False), "S4"),
        (waits_for_lost_writes_forever, Form(None, True, False), "S5"),
    ],
)
def test_mutant_is_caught(mutant, form, invariant, three, monkeypatch):
    """The storm notices each of these faults of a client."""
    mutant(monkeypatch)
    with pytest.raises(Violation, match=invariant):
        form.run(Storm(three, form, 0).run)
