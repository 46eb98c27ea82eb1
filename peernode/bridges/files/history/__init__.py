"""The versions that a directory had before, for `peernode files history` and `recover`. Start with archive.py."""
