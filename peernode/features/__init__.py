"""The optional features of the daemon, each with its RPC methods and the tasks that they need.

A feature builds on `api/` and `runtime/`, which never import one. Code that needs several features is in `admin/`.
"""
