"""A member's side of its links to leaves. Start with gateway.py, which drives the other modules."""
