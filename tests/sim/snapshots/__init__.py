"""Simulates nodes that join from a snapshot, under the invariants of the cluster simulator."""
