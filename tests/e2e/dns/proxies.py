"""Runs the proxies and the resolver with the configurations of the DNS guide."""

import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ...waiting import wait_until
from ..docs.machines import ROOT
from ..redis.servers import require_program

PAGE = "docs/guide/dns.md"
NGINX = "daemon off; master_process off; user root; pid nginx.pid; events {}\n"
NGINX += "http { access_log off; proxy_next_upstream off;\n"
NGINX += "".join(f"{it}_temp_path .;" for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
HAPROXY = "global\nmaxconn 400\ndefaults\nmode http\nretries 0\n"
HAPROXY += "".join(f"timeout {it} 60s\n" for it in ("connect", "client", "server"))
"""Like `NGINX`, this turns retries off, so that every request to a missing instance shows as a failure."""
UNBOUND = """
stub-zone:
    name: "."
    stub-addr: 127.0.0.1@{upstream}
server:
    interface: 127.0.0.1@{port}
    outgoing-interface: 127.0.0.1
    do-ip6: no
    module-config: iterator
    username: ""
    chroot: ""
    pidfile: ""
    use-syslog: no
    qname-minimisation-strict: yes
    harden-below-nxdomain: yes
    use-caps-for-id: yes
    private-address: 10.0.0.0/8
"""
"""Unbound's strictest settings. The node also stands in for the root servers, so that no query leaves the machine."""


def example(language: str, port: int) -> str:
    """Return the page's configuration file in this language, for a node with this DNS port.

    Of the two for nginx, it is the one for the version that is first in PATH.
    """
    texts = re.findall(rf"```{language}\n(.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)
    [text] = [it for it in texts if language != "nginx" or ("resolve;" in it) == nginx_has_resolve()]
    return text.replace("8600", str(port))


def nginx_has_resolve() -> bool:
    output = subprocess.check_output([require_program("nginx", "nginx"), "-v"], stderr=subprocess.STDOUT)
    return [int(it) for it in re.findall(rb"\d+", output)[:3]] >= [1, 27, 3]


@contextmanager
def running(directory: Path, command: str, config: str, port: int) -> Iterator[None]:
    """Run a server whose `command` ends with the option for its configuration file, and wait for its port."""
    program, *options = command.split()
    (file := directory / f"{program}.conf").write_text(config)
    with subprocess.Popen([require_program(program, program), *options, file], cwd=directory) as process:

        def listens() -> bool:
            assert process.poll() is None
            with socket.socket() as sock:
                return sock.connect_ex(("127.0.0.1", port)) == 0

        try:
            wait_until(listens, what=program)
            yield
        finally:
            process.kill()
