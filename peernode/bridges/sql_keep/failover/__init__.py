"""`sql keep` with failover: the machine that holds a lease writes the file, and the others are standbys.

roles.py switches between the two roles, and writer.py publishes the commits in the format of ../shared/page_store.py.
"""
