"""Cluster membership: which nodes are members, at which addresses, and in which states.

Start with membership.py, which connects the member table (table.py), failure detection (detector/) and link
management (topology/). admission/ admits and revokes members.
"""
