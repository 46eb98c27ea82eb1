"""The history of keys: replicated records of the values that writes have replaced.

The node that accepts a write makes the record. docs/guide/history.md says which writes have one.
"""
