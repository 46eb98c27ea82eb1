"""`peernode sql keep`: single-writer replication of a SQLite file, with automatic failover or a fixed sender.

The writer ships changed pages through a keyspace to read-only copies. failover/ and sender/ are the two kinds of
writer, copies/ receives their pages, and shared/ has what they all use. passive/ reads a file without SQLite. The
modules beside this one serve other commands, such as `sql verify` and `backup`.

The docstrings here use these terms:

A *bridge* is a running `sql keep` process, and a *sender* one with `--send-only`. The *head record* describes the
cluster's current version of the file. A *base image* is a full copy of its pages, which a log of changed pages
follows. `total` is the checksum of a whole file: the XOR of its page checksums.
"""
