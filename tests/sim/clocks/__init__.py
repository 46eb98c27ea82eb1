"""Enumerates the short histories of a small cluster whose clocks are wrong in different ways."""
