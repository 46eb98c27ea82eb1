"""Keeps a node safe after a restart, a lost or rolled-back disk, or a wrong clock.

Start with write_gate.py, which decides when a node may write after it starts. first_sync.py rejects requests that
the node cannot serve before its first sync. seq_reuse.py repairs sequence numbers that were used twice, and
clock_repair.py repairs a leaf's unsent rows with future timestamps.
"""
