"""Generates the reference pages for commands, limits and log events: `python -m tests.reference`."""
