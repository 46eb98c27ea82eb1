"""Injects faults into real daemons and bridges while they transfer blobs. Read `schedule.py` first."""
