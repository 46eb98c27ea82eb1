"""What was released keeps working: commands, answers, the library, folders, and clusters of old and new nodes."""

COMMITS = FIRST, LATEST = "2d99dc6", "a5f9300"
"""What these commits offer is released."""
