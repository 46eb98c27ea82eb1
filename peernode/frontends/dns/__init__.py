"""The DNS frontend: an authoritative name server for the services and members of the cluster. Read zone.py first.

docs/reference/dns.md specifies its answers.
"""
