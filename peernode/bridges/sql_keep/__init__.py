"""`peernode sql keep`: single-writer replication of a SQLite file, with automatic failover or a fixed sender.

The writer ships changed pages through a keyspace to read-only standbys. For failover, start with failover.py and
page_store.py. For `--send-only` and `--receive-only`, start with sender.py and sent_format.py. A sender
reads its file through passive/.
"""
