"""Simulates members and leaves, which are all real nodes, on the cluster simulator."""
