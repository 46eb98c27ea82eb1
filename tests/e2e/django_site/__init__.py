"""Tests of `peernode.django`, with a real site on real daemons."""
