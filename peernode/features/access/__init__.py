"""Logins, users, and the grants that each RPC method needs. Start with `api/access/control.py`."""
