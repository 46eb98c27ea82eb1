"""Unit tests of `peernode.protocol.features.primaries`."""
