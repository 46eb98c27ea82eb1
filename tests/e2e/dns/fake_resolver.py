"""A daemon patch that replaces the system's resolver."""

FAKE_RESOLVER = """
import socket, threading
real = socket.getaddrinfo
def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):
    host = host.decode() if isinstance(host, bytes) else host
    if flags & socket.AI_NUMERICHOST or not host.endswith(".example"):
        return real(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)
    if host == "hung.example":
        threading.Event().wait()
    if host != "db.example":
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [it for address in ("fd00::7", "10.0.0.9") for it in real(address, port, type=type)]
socket.getaddrinfo = getaddrinfo
"""
