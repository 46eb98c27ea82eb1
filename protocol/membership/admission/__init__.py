"""Controls which nodes may be members.

Start with invitations.py (join tickets). revocation.py holds permanent removals, and cert_renewal.py shortens long
certificate chains.
"""
