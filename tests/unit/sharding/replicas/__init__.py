"""Unit tests of shard replicas."""
