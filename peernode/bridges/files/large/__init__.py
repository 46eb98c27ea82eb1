"""Files that are too large for one value, and travel in chunks. Start with large_files.py."""
