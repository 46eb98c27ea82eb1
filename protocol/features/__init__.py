"""The optional features of the core. The base names them only in wiring.py, queries.py and credentials.py."""
