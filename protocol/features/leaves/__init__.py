"""Leaves: untrusted daemons outside the membership, which exchange the rows of one user's grants with a member.

leaf/ runs on a leaf, and member/ on the member that serves it. Neither imports the other, and the modules beside them
serve both. docs/internals/leaves.md describes the design, and link.py is the interface to the I/O layer.
"""
