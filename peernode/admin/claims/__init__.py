"""The checks behind the commands `status`, `health`, `sync` and `ok-to-stop`.

They show whether a node reaches its cluster, whether it has all data, and which data exists only on that node.

Members and leaves have different evidence for each answer. interface.py lists the questions, member.py and leaf.py
answer them, and `CLAIMS` in methods.py holds the implementation that applies to this node.
"""
