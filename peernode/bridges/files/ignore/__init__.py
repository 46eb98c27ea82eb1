"""Decides which paths are not synchronized. rules.py applies the patterns that patterns.py parses."""
