"""Single-writer keyspaces: a primary with a lease executes all writes, and every node serves reads.

Start with component.py. failover.py explains the lease and its fencing token.
"""
