"""The RPC methods and diagnostics of sharded keyspaces.

Start with `methods.py`, which selects the sharded form of a method, and `routing.py`, which runs it on a replica,
here or on another member.
"""
