"""The replicas of shards that this node holds.

Each replica of a shard is a small store made of the same components as the root store. Start reading at replica.py.
local_replicas.py runs a node's replicas within its turns, and supervisor.py starts and drops them according to the
assignment. docs/internals/sharding.md explains why moving a replica loses nothing.
"""
