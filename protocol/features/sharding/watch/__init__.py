"""Watches on sharded keyspaces.

The client's node polls one replica of each shard (tokens/polls.py) and merges the results (sharded_watch.py). That
replica runs an ordinary watcher (server.py). The resume token holds the position in every shard (tokens/watch.py).
"""
