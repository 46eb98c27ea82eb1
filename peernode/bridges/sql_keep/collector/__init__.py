"""`sql keep DIR -k 'PREFIX*' --receive-only`: one process keeps a copy of each keyspace whose name has a prefix.

A copy has no thread, connection or timer of its own. loop.py finds the keyspaces and reports, workers.py decides
whose turn it is, and collected_copy.py has what happens in a turn.
"""
