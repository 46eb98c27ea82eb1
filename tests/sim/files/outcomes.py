"""Runs a simulation of `files`, and returns its outcome."""

from operator import itemgetter

from .simulation import NAME, simulation_in


def outcome_of(home, script):
    """Run a script and return the final files.

    `n1>n2` delivers n1's writes to n2. `n1:run` runs n1's bridge once, and so do `n1:edit` and `n1:delete`, after
    changing the file. `n1:write` edits it without a run, and `n1:cut` loses all that n1 has not synced.
    """
    with simulation_in(home) as simulation:
        machines = {machine.name: machine for machine in simulation.machines}
        for step in script.split():
            machine, argument = machines[step[:2]], step[3:]
            if step[2] == ">":
                machines[argument].replica.pull(machine.replica)
                continue
            if argument == "cut":
                machine.lose_power(itemgetter(0))
            elif argument != "run":
                getattr(machine, argument.replace("write", "edit"))(NAME)
            if argument != "write":
                machine.run_bridge()
        return simulation.settle()
