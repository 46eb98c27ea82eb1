"""Folders and databases that bridges keep in step: plain uses, and random schedules of faults."""
