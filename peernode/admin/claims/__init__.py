"""What a node may claim: whether it reaches its cluster, whether it has everything, and what exists only on it.

Members and leaves have different evidence for each answer. interface.py lists the questions, member.py and leaf.py
answer them, and `CLAIMS` in methods.py holds the one that applies to this node.
"""
