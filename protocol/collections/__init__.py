"""Redis hashes, sets and sorted sets, replicated as one row per member. Start with layout.py and reader.py."""
