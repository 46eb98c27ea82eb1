"""Runs the user's reload command after changes have arrived. Start with command.py."""
