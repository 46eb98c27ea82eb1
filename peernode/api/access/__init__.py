"""Checks what a logged-in user may do, and records it. The methods that manage users are in `features/access/`."""
