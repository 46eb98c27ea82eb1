"""`sql keep DIR -k 'PREFIX*' --receive-only`: one process keeps a copy of each keyspace whose name has a prefix.

A copy has no thread, connection or timer of its own. This process is the *collector*, and one attempt to update a
copy is a *turn*. loop.py finds the keyspaces and reports, workers.py decides which copy is updated next, and
collected_copy.py updates it.
"""
