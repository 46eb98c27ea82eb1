"""Unit tests of sharded keyspaces."""
