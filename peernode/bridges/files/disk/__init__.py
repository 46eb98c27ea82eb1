"""Reads, writes and watches the synchronized directory. Start with directory_io.py."""
