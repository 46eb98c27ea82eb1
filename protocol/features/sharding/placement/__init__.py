"""Decides which members should hold the shards of each sharded keyspace.

This package writes the assignment. The `replicas` package makes each member's replicas follow it.
"""
