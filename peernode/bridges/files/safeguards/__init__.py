"""Keeps accidents, such as an unmounted volume or a restored backup, from spreading as deletes and edits."""
