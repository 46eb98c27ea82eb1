"""The I/O and the methods of leaves: daemons outside the membership that hold only what a user is granted.

`link.py` is the connection between a leaf and a member, and `channels.py` lists what it carries. `dialer.py` is the
leaf's end, and `acceptor.py` the member's. The rules of replication are in `protocol/features/leaves/`.
"""
