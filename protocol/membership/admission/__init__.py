"""Controls which nodes may be members.

revocation.py holds permanent removals, and cert_renewal.py shortens long certificate chains. Join tickets are in
lifecycle/invitations.py, because they are replicated.
"""
