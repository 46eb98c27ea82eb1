"""Steals a leaf, and tries everything that its grants do not allow."""
