"""How a node finds, leaves or is removed from its cluster. These components connect membership with replication.

Start with known_peers.py (finding the cluster at startup), then drain.py (graceful leave) and removal.py
(forgetting and revoking members). invitations.py issues and redeems join tickets, which node_tickets.py and
client_tickets.py replicate.
"""
