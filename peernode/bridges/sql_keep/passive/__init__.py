"""Reads committed states of a SQLite database that another program is writing, without SQLite.

No file is created or changed, and read permission suffices. In return, nothing holds the pages still. Each result is
therefore validated afterwards, and is discarded if a writer may have interfered. The only lock is the last resort in
forced_pause.py.

Start with reader.py. The formats are those of sqlite.org/fileformat2.html and sqlite.org/walformat.html.
"""
