"""The `blob.*` methods, and the check of writes whose values name blobs."""
