"""Random schedules in which machines replace each other, start from old disks and lose records, in any order."""

from functools import partial

from .schedules import STATEMENTS, fail, toggle_link
from .simulation import simulated

STEPS = 70
SHOPS_MAX = 4


def play(seed):
    with simulated(seed) as simulation:
        simulation.may_go_back = True
        simulation.shop.write()
        simulation.settle()
        Operator(simulation).run()


class Operator:
    """Does what the manual allows, at any moment. `active` has the shops whose machines are still in use."""

    def __init__(self, simulation):
        self._simulation, self._random = simulation, simulation.random
        self._active, self._images = [simulation.shop], {simulation.shop: [simulation.shop.image()]}

    def run(self):
        simulation, random = self._simulation, self._random
        actions = {
            self._sell: 30,
            lambda: self._shop().run(): 12,
            lambda: self._shop().write(): 3,
            simulation.deliver_some: 25,
            lambda: simulation.sync(self._shop(), random.choice(simulation.offices)): 14,
            simulation.sync: 8,
            lambda: random.choice(simulation.offices).run(): 3,
            partial(toggle_link, simulation): 6,
            lambda: self._shop().kill(): 3,
            lambda: setattr(self._shop().node, "fault", partial(fail, random, random.choice((0, 0, 0.3)))): 2,
            lambda: self._images[shop := self._shop()].append(shop.image()): 4,
            self._boot_old_disk: 2,
            self._take_over: 2,
            self._add_shop: 4,
            self._retire: 2,
            self._delete_record: 1,
        }
        for action in random.choices(list(actions), list(actions.values()), k=STEPS):
            action()
        self._end()

    def _shop(self):
        return self._random.choice(self._active)

    def _sell(self):
        (shop := self._shop()).write(self._random.choice(STATEMENTS), self._random.choice((20, 20, 900)))
        shop.run()

    def _boot_old_disk(self):
        (shop := self._shop()).restore(self._random.choice(self._images[shop]))
        shop.node.is_online = self._random.random() < 0.5

    def _take_over(self):
        (shop := self._shop()).kill()
        shop.run(may_take_over=True)

    def _add_shop(self):
        """Prepare a machine with `sql recover --take-over`, or with a file of its own. It may then boot offline."""
        simulation, random = self._simulation, self._random
        if len(simulation.shops) == SHOPS_MAX:
            return
        shop = simulation.add_shop(f"shop{len(simulation.shops)}")
        is_recovered = random.random() < 0.6
        if is_recovered or random.random() < 0.5:
            simulation.sync(shop, *simulation.offices)
        if is_recovered and shop.recover() is None:
            return
        shop.node.is_online = random.random() < 0.5
        if not is_recovered:
            shop.write()
            shop.run(may_take_over=True)
        self._active.append(shop)
        self._images[shop] = [shop.image()]

    def _retire(self):
        if len(self._active) > 1:
            (shop := self._shop()).kill()
            shop.node.is_online = False
            self._active.remove(shop)

    def _delete_record(self):
        office = self._random.choice(self._simulation.offices)
        if keys := [key for key, row in office.node.rows.items() if row.value]:
            self._simulation.delete_record(office, self._random.choice(keys))

    def _end(self):
        """Keep one sender, and follow the advice of `health`."""
        simulation, shop = self._simulation, self._shop()
        for other in simulation.shops:
            if other is not shop:
                other.kill()
        simulation.end_faults()
        simulation.settle(shop)
        if not shop.refusal:  # only a sender that is admitted examines the records of others
            simulation.ledger.check(is_disputed=bool(shop.problems))
        if shop.refusal or shop.reports_rival:
            shop.kill()
            shop.run(may_take_over=True)
        for _ in simulation.shops:
            shop.remove_saved_versions()
            shop.run()
        if simulation.ledger.is_image_deleted_by_hand:
            simulation.settle(shop)
            for office in simulation.offices:
                office.move_away_if_ahead()
        simulation.end(shop)
        assert not shop.reports_rival, "newest: a takeover has not ended the dispute"
