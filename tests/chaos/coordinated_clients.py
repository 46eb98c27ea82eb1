"""Chaos clients for coordinated keyspaces, checked for linearizability and strict serializability."""

import json
from collections.abc import Callable

from peernode.client import Client, Conflict, PeernodeError, UnknownOutcome
from peernode.client.answers import Item

from ..checkers.history import Append, CompareAndSet, Delete, Get, Read, Transaction, Write
from .workload import DEFINITE_ERRORS, Worker

BANK, VAULT = "bank", "vault"
REGISTERS = ("x", "y")
LISTS = {"p": BANK, "q": BANK, "r": VAULT, "s": VAULT}
ROUNDS_PER_KEY = 3
"""The number of rounds for which a key is used. Shorter histories per key are faster to check."""

Mutation = Write | Delete | CompareAndSet


def key_of(name: str, number: int) -> str:
    """Return the key that the register or list `name` uses in round `number`."""
    return f"{name}{number // ROUNDS_PER_KEY}"


class RegisterWorker(Worker):
    """A chaos client that performs reads, writes, deletes and compare-and-set on single keys."""

    kind = "registers"
    keyspace = BANK

    def do_one(self, client: Client, node: str) -> bool:
        key = self.random.choice(self.active_keys())
        act = self.random.choice(
            (
                self._read,
                self._read,
                self._write,
                self._compare_and_set,
                self._compare_and_set,
                self._delete_key,
            )
        )
        return act(client, node, key)

    def active_keys(self) -> list[str]:
        """Return the register keys of the current round."""
        return [key_of(name, self.work.round) for name in REGISTERS]

    def _read(self, client: Client, _: str, key: str) -> bool:
        self.read(client, key)
        return True

    def read(self, client: Client, key: str) -> Item | None:
        """Perform a quorum read and record it in the history. May raise `PeernodeError`."""
        with self.recorded(Read(key)) as pending:
            item = client.get(key, keyspace=self.keyspace, level="quorum")
            pending.ok(Read(key, text_of(item)))
            return item

    def _write(self, client: Client, node: str, key: str) -> bool:
        value, request = self._value(), self.random.randbytes(16)

        def put(client: Client) -> Write:
            client.put(key, value, keyspace=self.keyspace, request_id=request)
            return Write(key, value)

        return self._change(client, Write(key, value), put, retry_avoiding=node)

    def _delete_key(self, client: Client, _: str, key: str) -> bool:
        def erase(client: Client) -> Delete:
            client.delete(key, keyspace=self.keyspace)
            return Delete(key)

        return self._change(client, Delete(key), erase)

    def _compare_and_set(self, client: Client, node: str, key: str) -> bool:
        """Read a key, then write it on the condition that its version, or at random its value, is unchanged."""
        item = self.read(client, key)
        seen, value, request = text_of(item), self._value(), self.random.randbytes(16)
        by_value = self.random.random() < 0.5

        def put(client: Client) -> CompareAndSet:
            try:
                if by_value:
                    expected = {"absent": True} if seen is None else {"value": seen}
                    checks = [{"keyspace": self.keyspace, "key": key} | expected]
                    writes = [{"keyspace": self.keyspace, "key": key, "value": value}]
                    client.commit({"checks": checks, "writes": writes, "request_id": request})
                elif item is None:
                    client.put(key, value, keyspace=self.keyspace, if_absent=True, request_id=request)
                else:
                    client.put(
                        key, value, keyspace=self.keyspace, if_version=item.version, request_id=request
                    )
            except Conflict:
                return CompareAndSet(key, seen, value)
            return CompareAndSet(key, seen, value, is_set=True)

        return self._change(client, CompareAndSet(key, seen, value), put, retry_avoiding=node)

    def _change(
        self, client: Client, action: Mutation, change: Callable[[Client], Mutation], retry_avoiding: str = ""
    ) -> bool:
        """Perform and record a mutation. If its outcome is unknown, sometimes retry it through another node."""
        with self.recorded(action) as pending:
            try:
                pending.ok(change(client))
            except PeernodeError as error:
                if error.code in DEFINITE_ERRORS or not retry_avoiding or self.random.random() < 0.5:
                    raise
                pending.ok(self._retry_elsewhere(error, retry_avoiding, change))
            return True

    def _retry_elsewhere(
        self, error: PeernodeError, node: str, change: Callable[[Client], Mutation]
    ) -> Mutation:
        """Retry a mutation through another node.

        If the retry fails, raise the original `error`, because the first attempt may still have succeeded.
        """
        try:
            result = change(self.other_client(node))
        except PeernodeError as later:
            raise error from later
        if isinstance(result, CompareAndSet) and not result.is_set:
            raise error
        return result

    def _value(self) -> str:
        return f"{self.number}.{self.count}"


class NewKeyspaceWorker(RegisterWorker):
    """A register client that first creates its keyspace if it is missing, as applications do at startup."""

    kind = "registers in new keyspaces"

    def do_one(self, client: Client, node: str) -> bool:
        if not self.work.new_keyspace:
            return False
        self.ensure_keyspace(client)
        return super().do_one(client, node)

    def ensure_keyspace(self, client: Client) -> None:
        self.keyspace = self.work.new_keyspace
        client.create_keyspace(self.keyspace, "coordinated")

    def active_keys(self) -> list[str]:
        return [f"{self.keyspace}/{key}" for key in super().active_keys()]

    def other_client(self, node: str) -> Client:
        client = super().other_client(node)
        client.create_keyspace(self.keyspace, "coordinated")
        return client


class ListAppendWorker(Worker):
    """A chaos client whose transactions read lists in two keyspaces and append to some of them."""

    kind = "transactions"

    def do_one(self, client: Client, node: str) -> bool:
        names = self.random.sample(sorted(LISTS), self.random.choice((1, 2, 2, 3)))
        return self.transact(client, names, [name for name in names if self.random.random() < 0.6])

    def transact(self, client: Client, names: list[str], appended: list[str]) -> bool:
        element = self.number * 1_000_000 + self.count
        keys = {name: key_of(name, self.work.round) for name in names}
        appends = tuple(Append(keys[name], element) for name in appended)
        invocation = Transaction((*(Get(key) for key in keys.values()), *appends))
        with self.recorder.begin(self.number, invocation) as pending:
            try:
                with client.transaction(BANK) as t:
                    lists = {
                        name: elements_of(t.get(key, keyspace=LISTS[name])) for name, key in keys.items()
                    }
                    for name in appended:
                        t.put(keys[name], json.dumps([*lists[name], element]), keyspace=LISTS[name])
            except PeernodeError as error:
                # Even a timeout means that the commit was rejected or never sent.
                if not isinstance(error, UnknownOutcome):
                    pending.fail()
                raise
            pending.ok(Transaction((*(Get(keys[name], lists[name]) for name in names), *appends)))
            return True


def text_of(item: Item | None) -> str | None:
    return item.value.decode() if item is not None else None


def elements_of(value: bytes | None) -> tuple[int, ...]:
    return tuple(json.loads(value)) if value is not None else ()
