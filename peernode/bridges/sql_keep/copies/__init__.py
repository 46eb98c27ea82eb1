"""The local copies of a replicated SQLite file: standbys, and those of `sql keep --receive-only`.

standby.py brings one file to the cluster's version. collector/ runs the command for a directory of them, and
receiver.py adapts it to one file. damage_check.py looks for damage that a sender has passed on. history/ keeps a
copy's earlier states, which recovery.py writes as an ordinary database.
"""
