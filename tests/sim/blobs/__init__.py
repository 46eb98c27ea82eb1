"""Runs the blob service of real daemons in virtual time. See docs/internals/blobs.md."""
