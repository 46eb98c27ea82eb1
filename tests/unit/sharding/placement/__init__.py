"""Unit tests of shard placement."""
