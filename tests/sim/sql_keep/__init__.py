"""A sender and receive-only copies of `sql keep`, on real SQLite files and a model of the cluster."""
