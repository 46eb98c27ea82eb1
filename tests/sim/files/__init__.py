"""A deterministic simulator for the merge decisions of `peernode files`."""
