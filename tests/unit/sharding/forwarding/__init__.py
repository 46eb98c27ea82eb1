"""Unit tests of `peernode.protocol.features.sharding.forwarding`."""
