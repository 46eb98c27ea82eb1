"""The evidence behind `status`, `health`, `sync` and `ok-to-stop`.

It shows whether a node reaches its cluster, whether it has all data, and what exists only on it.

Members and leaves have different evidence for each answer. interface.py lists the questions, member.py and leaf.py
answer them, and `CLAIMS` in methods.py holds the one that applies to this node.
"""
