"""Leaves: untrusted daemons outside the membership, which exchange the rows of one user's grants with a member.

docs/internals/leaves.md describes the design, and link.py is the interface to the I/O layer.
"""
