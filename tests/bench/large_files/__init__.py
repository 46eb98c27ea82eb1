"""A benchmark of `peernode files` with large files, against Syncthing."""
