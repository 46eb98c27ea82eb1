"""Tunnels that make a remote cluster look like a local daemon.

A tunnel forwards local socket connections to a member over TLS, authenticated by a certificate obtained with a
client ticket. Start reading at `tunnel.py`. `client_certificate.py` redeems tickets, and `in_process.py` runs tunnels
inside an application.
"""
