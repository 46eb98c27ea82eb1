"""Members that cannot dial each other, and the members that relay between them. Start with routes.py."""
