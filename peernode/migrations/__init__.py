"""Converts the local files of earlier releases when they are opened, so that other code reads one form.

There is one module for each kind of file. Replicated rows cannot be converted by one node, so their old forms keep
their readers in the core. docs/internals/storage.md lists both.
"""
