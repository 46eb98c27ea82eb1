"""Blobs as clients and commands use them."""
