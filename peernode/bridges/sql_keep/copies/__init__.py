"""The local copies of a replicated SQLite file: standbys, and those of `sql keep --receive-only`.

standby.py brings one file to the cluster's version. receiver.py runs the command for one file, and collector/ for a
directory of them. history/ keeps a copy's earlier states, which recovery.py writes as an ordinary database.
"""
