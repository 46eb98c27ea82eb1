"""A leaf's side of its link to a member. Start with uplink.py, which drives the other modules."""
