"""Blobs: byte strings too large for an entry, stored as content-addressed chunks and named by entries."""
