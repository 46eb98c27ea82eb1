"""The feature flags, which stay readable while the daemon is away."""

import json

import peernode

node = peernode.connect_sync(lazy=True)
flags = node.follow("flags/", keyspace="config", decode=json.loads)
