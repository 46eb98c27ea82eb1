"""Sites behind masquerading routers, with real daemons in network namespaces (harness/nat.py)."""
