"""Sends every method, Redis command and HTTP route its largest inputs, and measures how long the node pauses."""
