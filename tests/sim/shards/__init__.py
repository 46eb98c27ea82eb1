"""Simulation of sharded keyspaces on real sans-IO nodes.

Each seed runs a schedule of moves and a schedule of claims, under random assignments, crashes, partitions, and lost,
restored or full disks. checks.py has the invariants, which docs/internals/sharding.md explains. Stale reads are
permitted, as are the false claims that docs/reference/readiness.md lists as limits.

The simulator does not run SQLite, the API layer or the overlay of large clusters.
"""
