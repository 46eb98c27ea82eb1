"""A SQLite application in a process of its own, without a busy timeout, which executes what a test sends it.

Run as a script, it reads one JSON command from each line, and prints each result. It needs only the standard library.
"""

import json
import os
import resource
import signal
import sqlite3
import subprocess
import sys

SCHEMA = (
    "CREATE TABLE sale (id INTEGER PRIMARY KEY, cents, receipt); CREATE INDEX by_cents ON sale (cents);"
    "CREATE TABLE ledger (commits, cents); INSERT INTO ledger VALUES (0, 0)"
)
BALANCE = "UPDATE ledger SET commits = commits + 1, cents = (SELECT total(cents) FROM sale)"
STATE = "SELECT commits, cents, (SELECT total(cents) FROM sale NOT INDEXED) FROM ledger"


def insert(count, size=100):
    return (
        f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) "
        "INSERT INTO sale (cents, receipt) "
        f"SELECT commits * 7 + i, printf('%d-%d%.*c', commits, i, {size}, '.') FROM n, ledger"
    )


def transaction(*statements):
    return "; ".join(("BEGIN", *statements, BALANCE, "COMMIT"))


SALE = transaction(insert(1))
REPRICE = "UPDATE sale SET cents = cents + 1"


class Application:
    """The test's end of the process. `transcript` has every result and every error."""

    def __init__(self, prefix=(), transcript=None):
        line = [*prefix, sys.executable, "-I", "-S", __file__]
        self.process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.transcript = [] if transcript is None else transcript

    def open(self, path, setup="", query=""):
        self.call("open", f"file:{path}?{query}")
        return self.run(setup)

    def run(self, script):
        """Execute statements, and return the rows of the last one, or the first error."""
        return self.call("run", script)

    def disconnect(self):
        self.call("close")

    def kill(self):
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()

    close = kill

    def call(self, *command):
        self.send(*command)
        return self.receive()

    def send(self, *command):
        print(json.dumps(command), file=self.process.stdin, flush=True)

    def receive(self):
        self.transcript.append(json.loads(self.process.stdout.readline() or '"killed"'))
        return self.transcript[-1]


class Server:
    """The commands of the process."""

    def open(self, uri):
        self.connection = sqlite3.connect(uri, uri=True, timeout=0, isolation_level=None)

    def run(self, script):
        rows = None
        for statement in script.split(";"):
            rows = self.connection.execute(statement).fetchall()
        return rows

    def close(self):
        self.connection.close()

    def read(self, path):
        os.close(os.open(path, os.O_RDONLY))

    def become(self, user):
        os.setgroups([])
        os.setgid(user)
        os.setuid(user)

    def die_beyond(self, size):
        """Have the kernel kill this process at the first write beyond `size` bytes of a file."""
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, size))

    def repeat(self, uri, script, is_short, until):
        """Run a script without pause until the file `until` exists, with `is_short` on a new connection each time."""
        self.open(uri)
        while not os.path.exists(until):  # noqa: PTH110
            self.run(script)
            if is_short:
                self.close()
                self.open(uri)
        self.close()


if __name__ == "__main__":
    server = Server()
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            result = getattr(server, name)(*arguments)
        except sqlite3.Error as error:
            result = f"error: {error}"
        print(json.dumps(result), flush=True)
