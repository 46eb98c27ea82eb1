"""`peernode sql keep`: single-writer replication of a SQLite file, with automatic failover or a fixed sender.

The writer ships changed pages through a keyspace to read-only standbys. For failover, start with failover.py and
page_store.py. For `--send-only` and `--receive-only`, start with sender.py and sent_format.py. A sender
reads its file through passive/.

The docstrings here use these terms:

A *bridge* is a running `sql keep` process, and a *sender* one with `--send-only`. The *head record* describes the
cluster's current version of the file. A *base image* is a full copy of its pages, which a log of changed pages
follows. `total` is the checksum of a whole file: the XOR of its page checksums.
"""
