"""The optional features of the core. The rest of it imports them only in wiring.py, queries.py and credentials.py."""
