"""Tests that a sender only reads its file, with real SQLite applications in other processes."""
