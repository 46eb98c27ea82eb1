"""Compares the copies of a directory, for `peernode files status` and `peernode files verify`."""
