"""`peernode files`: multi-writer synchronization of a directory between nodes.

Start with path_versions.py, the data model. mirror.py schedules the work, merge.py reconciles each path with the
keyspace, and state_db.py remembers the result. Each subpackage has one further concern, and can be read alone.
"""
