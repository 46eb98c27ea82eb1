"""Carries the blocks of snapshots over the bulk connection. The rules are in protocol/antientropy/snapshot/."""
