"""Unit tests of `peernode.protocol.sharding.forwarding`."""
