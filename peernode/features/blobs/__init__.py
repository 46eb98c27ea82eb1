"""Stores, transfers, repairs and collects the chunks of blobs. Start with service.py and methods.py."""
