"""Bridges: separate processes that synchronize a directory or a database with a keyspace.

A bridge uses the public client. The daemon decodes a bridge's values only to refuse some of a leaf's writes, so a
change of their format must be repeated in protocol/features/leaves/bridge_values.py. Before a bridge overwrites data
that exists nowhere else, it saves a copy or records a conflict.

The three bridges are in `files/`, `sql_keep/` and `sql_sync/`. Start with main_loop.py, which all of them use, and
versions.py, the data model of `files` and `sql sync`.
"""
