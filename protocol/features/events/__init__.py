"""Publish/subscribe: delivers events to every member, in publisher order and without duplicates.

Start with bus.py.
"""
