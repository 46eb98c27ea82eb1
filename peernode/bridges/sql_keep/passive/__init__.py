"""Reads committed states of a SQLite database that another program is writing, without SQLite and without locks.

An application cannot tell that it is being read in this way: no file is created or changed, and read permission
suffices. In return, nothing holds the pages still. Each result is therefore validated afterwards, and is discarded if
a writer may have interfered.

Start with reader.py. The formats are those of sqlite.org/fileformat2.html and sqlite.org/walformat.html.
"""
