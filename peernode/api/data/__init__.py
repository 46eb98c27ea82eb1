"""RPC methods for applications: keys, collections, watches, transactions and the cache.

Start with `kv.py`, which has the basic reads and writes.
"""
