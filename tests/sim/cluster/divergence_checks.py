"""A scenario in which replicas diverge, and the time allowed for its repair."""

from .hosts import Host

DETECTION_S = 8.0
"""The time allowed for a node to restart and for a digest mismatch to be confirmed."""
REPAIR_S = 3.0


def detects_divergence(host: Host) -> bool:
    return host.node is not None and bool(host.node.components.divergence.divergent_peers)
