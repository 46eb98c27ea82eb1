"""RPC methods for operators: membership, keyspaces, tickets, node status, logs and replication status.

Start with `status.py` for methods that inspect a node, and `membership_changes.py` for methods that change the
cluster.
"""
