"""The durable store: SQLite with a single writer and group commit (see docs/internals/storage.md).

Start with ../migrations/database.py for the tables, committer.py for the write path, and reader.py for the read path.
"""
