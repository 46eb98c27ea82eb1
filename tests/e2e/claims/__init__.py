"""Tests that a node claims no more than it knows: that a key is absent, or that it is ready, healthy or in sync."""
