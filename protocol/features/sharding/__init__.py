"""Sharded keyspaces, whose keys are stored on some members instead of on all.

`replicas` runs the shards that this node holds, `placement` decides which members hold them, `forwarding` lets any
member answer for any key, and `watch` merges the changes of all shards. wiring.py constructs and connects them.
docs/internals/sharding.md explains the design.
"""
