"""The `blob.*` methods, the check of writes whose values name blobs, and the health of blobs."""
