"""The earlier states of a copy of a SQLite file, for `sql history` and `sql recover`.

The history is an undo log outside the database's directory. It has two kinds of records: the pages that the copy was
about to replace, and a mark for each published state that the copy reached. In a marked state, each page has the
first content that the log holds after the mark, or else the content that the file has now. For a large change, only
the differences between the old and the new pages are saved. Such a record applies only if the new page is found, as
its checksum shows.

A state can be recovered exactly if its pages add up to the file checksum in its
mark. That one rule covers crashes, damaged records, and changes that the log did not see.
"""
