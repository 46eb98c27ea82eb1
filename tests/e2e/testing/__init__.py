"""Tests of `peernode.testing` and the pytest plugin, used as an application's tests use them."""
