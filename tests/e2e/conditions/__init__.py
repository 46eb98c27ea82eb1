"""Conditional requests on real daemons, through the socket, HTTP and Redis."""
