"""Decides what a node may claim: that it is ready, healthy, in sync, safe to stop, or able to make a full backup.

Start with verdicts.py. The evidence is the `Completeness` of each store (antientropy/completeness.py). publisher.py
tells the members about it all the time, and survey.py asks them for it when a claim must be exact.
"""
