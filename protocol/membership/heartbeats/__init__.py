"""Decides when this node sends heartbeats and pings, on which links, and how long each peer may be silent."""
