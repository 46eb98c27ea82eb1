"""A job queue on the keys of a coordinated keyspace, which uses only the client's public methods.

Once `put` has returned, a job runs at least once or ends in the failed list. A job is always in exactly one of three
places (layout.py), and only a transaction moves it. Clocks, watches and the list of workers decide which worker tries
what and when, but never whether a job survives.

The blocking and the async client share all decisions. These are written as steps (calls/decorator.py).
"""
