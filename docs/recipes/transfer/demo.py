"""Money moves through n1, which is killed during a transaction. Then two handlers receive an event."""

import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import peernode
from bank import balances, transfer
from stage import PATIENCE_S, check, command, nodes, program, until

PAYERS, KILLS_MAX = 4, 30
answered: list[str] = []
unclear: list[str] = []


def pay(_: int) -> None:
    """Transfer money through n1 until it dies, which leaves the outcome of the last order unknown."""
    with peernode.connect_sync(node="n1") as n1:
        while True:
            order = str(uuid4())
            try:
                transfer(n1, order, 100)
            except peernode.PeernodeError:
                unclear.append(order)
                return
            answered.append(order)


def kill_while_money_moves() -> None:
    enough = len(answered) + 5
    with ThreadPoolExecutor(PAYERS) as threads:
        threads.map(pay, range(PAYERS))
        try:
            until(lambda: len(answered) >= enough, "transfers succeed")
        finally:
            command("cluster", "kill", "n1")  # This also ends the threads.


with nodes(3), peernode.connect_sync(node="n2", timeout_s=PATIENCE_S) as n2:
    for keyspace in ("giro", "savings"):
        n2.create_keyspace(keyspace, "coordinated")
    kill_while_money_moves()
    kills = 1
    while not (in_doubt := n2.transactions()):  # The kill did not fall between the two phases.
        check(sum(balances(n2)) == 0, "the balances sum to zero")
        check(kills < KILLS_MAX, f"one of {KILLS_MAX} kills interrupts a transaction between its phases")
        command("cluster", "up")
        kill_while_money_moves()
        kills += 1
    print(f"n1 runs transfers of 100. On attempt {kills}, it is killed in the middle of a two-phase commit:")
    print(f"  {in_doubt[0]['state']}: {in_doubt[0]['why']}")

    one, two = balances(n2)
    check(one + two == 0, "the balances sum to zero")
    print(f"Reading both accounts on n2 resolves the transaction. The balances are {one} and {two}.")

    for order in unclear:
        transfer(n2, order, 100)
    orders = len(answered) + len(unclear)
    check(balances(n2) == (-100 * orders, 100 * orders), "each order is applied exactly once")
    print(
        f"{len(unclear)} orders got no response and are retried on n2. All {orders} are applied exactly once."
    )

    with program(sys.executable, "welcome.py", PEERNODE_NODE="n2") as welcome:

        def is_handled() -> bool:
            """Publish the event. Handlers miss those that precede their first subscription."""
            command("publish", "user.created", "Ada", "--node", "n3")
            return "mail" in welcome.output.read_text()

        until(is_handled, "the handlers receive an event")
        print("user.created is published on n3. On n2 it has two handlers:")
        print(f"  {welcome.line('RuntimeError:')}")
        print(f"  {welcome.line('mail')}")
