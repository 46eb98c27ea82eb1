"""Snapshots: the first copy of a large store, sent as blocks of rows over the bulk connection.

Read transfer.py first. docs/internals/snapshots.md describes the design.
"""
