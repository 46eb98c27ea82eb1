"""The version of this distribution, read by the build and by `peernode version`."""

VERSION = "2.0.0.dev0"
