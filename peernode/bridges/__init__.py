"""Bridges: programs of their own that keep a folder or a database in step with a keyspace.

They use the public client, and the daemon knows nothing of them. What they would overwrite and nobody else has is
saved or listed, never lost.
"""
