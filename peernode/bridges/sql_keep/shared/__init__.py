"""What the roles of `sql keep` share: pages and their checksums, the stored formats, file access and status reports.

page_store.py stores a file that has failover, and sent_store.py one that has a sender. database.py and wal.py read
and write the local file.
"""
