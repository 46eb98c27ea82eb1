"""The journal in front of SQLite, which makes a commit one append and one sync.

docs/internals/storage.md describes the design and its rules.
"""
