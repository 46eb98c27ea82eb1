"""Locks with leases and fencing tokens, built on transactions. Start with methods.py."""
