"""Catch-ups that are slow, broken or never finished, on real daemons."""
