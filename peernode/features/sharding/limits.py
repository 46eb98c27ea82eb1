"""The limits of sharded keyspaces, each with its reason."""

SHARD_MOVE_STUCK_S = 600.0
"""A move of a shard replica that makes no progress for this long is reported as stuck."""
