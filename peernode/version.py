"""The version of this distribution, read by the build and by `peernode version`."""

VERSION = "1.0.0"
