"""Simulates catch-ups that break, and members that end in the middle of them."""
