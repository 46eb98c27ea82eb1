"""Unit tests of `peernode.protocol.features.events`."""
