"""Simulates the purging of tombstones and locks in keyspaces with voters."""
