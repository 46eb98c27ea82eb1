"""Clusters with members behind NAT, in the simulator of tests/sim/cluster."""
