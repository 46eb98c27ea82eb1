"""Decides conditional requests once, in keyspaces without voters. docs/internals/conditions.md has the design.

One member, the *decider*, executes every request whose write depends on stored data. A *view* names it, and may
name a *backup*, which confirms each decision and can take over, and an *arbiter*, which breaks their ties.
"""
