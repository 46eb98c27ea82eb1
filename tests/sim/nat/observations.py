"""Observes the deaths and the keys that simulated nodes know of."""

from peernode.protocol.membership.table import MemberState


def deaths(swarm):
    return {subject for _, subject, state in swarm.views.said if state is MemberState.DEAD}


def has_key_of(host, writer):
    return any(key == b"probe %b" % writer.name.encode() for _, key in host.disk.entries)
