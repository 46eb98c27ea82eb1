"""Finds the refusal among a node's effects."""

from peernode.protocol.errors import RequestError
from peernode.protocol.lifecycle.invitations import RedeemTicket

from ..fixtures.node import Rig, outcomes


def refusal(rig: Rig, command: RedeemTicket) -> str:
    (error,) = outcomes(rig.handle(command) + rig.commit())
    assert isinstance(error, RequestError)
    return error.message
