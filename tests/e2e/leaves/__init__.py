"""Tests of leaves, with real daemons."""
