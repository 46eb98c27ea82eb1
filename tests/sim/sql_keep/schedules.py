"""Random schedules: a phase of faults that need no operator, and then one that changes who the sender is."""

from functools import partial

from peernode.client import PeernodeError

from .nodes import Killed, Leaf
from .simulation import read, simulated

STEPS = 120
STATEMENTS = (
    *["INSERT INTO sale (item) VALUES (?)"] * 8,
    "UPDATE sale SET item = ? WHERE id % 5 = 0",
    "DELETE FROM sale WHERE id % 3 = 0",
    "CREATE INDEX IF NOT EXISTS by_length ON sale (length(item))",
    "DROP INDEX IF EXISTS by_length",
    "VACUUM",
)


def play(seed):
    with simulated(seed) as simulation:
        simulation.shop.write()
        run_faults(simulation, STEPS)
        simulation.end()
        simulation.random.choice((lost_machine, old_disk, clone, lost_node))(simulation)


def run_faults(simulation, steps):
    random, shop = simulation.random, simulation.shop

    def write(shop):
        shop.write(random.choice(STATEMENTS), random.choice((20, 20, 200, 900)))
        shop.run()

    def write_during_a_step():
        shop.meanwhile = partial(shop.write, random.choice(STATEMENTS))
        write(shop)
        shop.meanwhile = lambda: None

    actions = {
        lambda: write(random.choice(simulation.shops)): 30,
        lambda: random.choice(simulation.shops).run(): 10,
        lambda: shop.write(random.choice(STATEMENTS)): 4,
        write_during_a_step: 10,
        simulation.deliver_some: 50,
        lambda: simulation.sync(shop, random.choice(simulation.offices)): 8,
        lambda: random.choice(simulation.offices).run(): 20,
        lambda: simulation.version_on(random.choice(simulation.offices)): 5,
        lambda: random.choice([shop, *simulation.offices]).kill(): 3,
        lambda: setattr(shop.node, "fault", partial(fail, random, random.choice((0, 0, 0.3)))): 4,
        partial(toggle_link, simulation): 4,
        shop.cut_power: 1,
    }
    for action in random.choices(list(actions), list(actions.values()), k=steps):
        action()
        if len(simulation.shops) == 1:
            simulation.check_size()
            assert shop.refusal is None, f"newest: the only sender is refused: {shop.refusal}"


def toggle_link(simulation):
    """Cut a node off, or end its outage. A leaf may also move to another member."""
    random = simulation.random
    node = random.choice(simulation.cluster.nodes)
    node.is_online = not node.is_online or random.random() < 0.5
    if isinstance(node, Leaf) and node.member:
        node.connect(random.choice([it for it in simulation.cluster.hubs if it.is_online]))


def fail(random, probability, has_written):
    """Kill the bridge, fill the disk, or lose the response to a write."""
    if random.random() < probability:
        error = PeernodeError("failed", code="unknown_outcome" if has_written else "storage_full")
        raise random.choice((Killed(), error))


def advance(simulation):
    for _ in range(simulation.random.randint(1, 12)):
        simulation.shop.write()
        simulation.shop.run()
    simulation.end()


def lost_machine(simulation):
    """The sender vanishes at any point, and a new machine takes over with a file of its own."""
    run_faults(simulation, 30)
    simulation.shop.kill()
    for node in simulation.cluster.nodes:
        node.is_online = node is not simulation.shop.node
    new = simulation.add_shop("new")
    simulation.sync()
    saved = simulation.version_on(new)
    assert saved is not None, "whole: the new machine finds no version"
    new.write()
    new.run()
    assert new.refusal is not None, "newest: a second sender has started"
    new.kill()
    images = sum(key.startswith(b"image/") and bool(row.value) for key, row in new.node.rows.items())
    new.run(may_take_over=True)
    assert saved in new.saved_versions(), "newest: the old version was not saved"
    assert len(new.saved_versions()) <= images, "bounded: an edition was saved twice"
    simulation.end(new)
    simulation.shop.write()
    simulation.settle(simulation.shop, new)
    assert simulation.shop.refusal is not None, "newest: the replaced sender goes on"
    simulation.end(new)


def old_disk(simulation):
    """The machine starts offline from an old copy of its disk, and its application writes."""
    shop, image = simulation.shop, simulation.shop.image()
    advance(simulation)
    newest = read(shop.path)
    shop.restore(image)
    shop.node.is_online = False
    for _ in range(3):
        shop.write()
        shop.run()
    shop.node.is_online = True
    simulation.settle()
    simulation.check_copies(newest)
    assert shop.refusal is not None, "newest: an old disk is not reported"


def clone(simulation):
    """Two copies of one machine send at once. One of them reports it, and a takeover settles it."""
    twin = simulation.add_shop("twin")
    twin.restore(simulation.shop.image())
    run_faults(simulation, 60)
    for shop in simulation.shops:
        shop.node.fault = lambda _: None
        shop.write()
    for node in simulation.cluster.nodes:
        node.is_online = True
    simulation.settle(*simulation.shops)
    assert any(it.refusal for it in simulation.shops), "newest: two senders are not reported"
    simulation.shop.kill()
    twin.kill()
    simulation.may_go_back = True
    twin.run(may_take_over=True)
    simulation.end(twin)


def lost_node(simulation):
    """The sender's daemon loses its data directory, or starts from an old copy of it, while the bridge runs on."""
    node = simulation.shop.node
    disks = simulation.random.choice(([node.disk()], []))
    advance(simulation)
    node.boot(*disks)
    run_faults(simulation, 40)
    simulation.end()
