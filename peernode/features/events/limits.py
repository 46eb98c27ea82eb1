"""The limits of events, each with its reason."""

EVENTS_AT_ONCE_MAX = 500
"""Events that are sent to one subscriber at a time, which takes about 2 ms. More follow when it has read them."""
