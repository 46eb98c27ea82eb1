"""Draws the network of a random run: its hubs and sites, who can dial whom, the profiles and the proxies."""

from typing import NamedTuple

HUBS = ("H", "H", "H H", "H H", "H H", "H o", "F f", "F f", "H F f")
SITES = ("a b", "a b", "a b c", "a a b", "a a b", "a a a b", "a a b b")
NODES_MAX = 6


class DrawnNetwork(NamedTuple):
    """The arguments of a `NatSwarm`. `undialable` has the (dialer, hub) pairs that a firewall blocks."""

    layout: str
    profiles: str
    undialable: list[tuple[str, str]]
    proxied: list[str]


def draw_network(rng, metered):
    """Return a connected network, in which each node can dial a hub that has joined before it.

    `metered` is the probability that its sites may be metered.
    """
    hubs = rng.choice(HUBS).split()
    letters = hubs + rng.choice([it for it in SITES if len(hubs + it.split()) <= NODES_MAX]).split()
    names = [f"n{number}" for number in range(1, len(letters) + 1)]
    hub_names = [name for name, letter in zip(names, letters, strict=True) if letter in "HF"]
    undialable = []
    if len(hub_names) == 2 and rng.random() < 0.6:
        undialable = [(name, hub) for name in names[len(hubs) :] if (hub := rng.choice([*hub_names, None]))]
        undialable += [tuple(hub_names)] * (rng.random() < 0.2)
    proxied = [name for name in hub_names if rng.random() < 0.25]
    return DrawnNetwork(" ".join(letters), _draw_profiles(rng, letters, metered), undialable, proxied)


def _draw_profiles(rng, letters, metered):
    """Return a profile for each node. The machines of a site share theirs, and hubs are not metered."""
    choices = rng.choice((["lan"], ["lan"], ["lan", "wan"]))
    if rng.random() < metered:
        choices = ["lan", "wan", "metered", "metered", "metered"]
    profile_of = {letter: rng.choice(choices) for letter in "abc"}
    hub_profile = rng.choice(["lan", *choices[:2]])
    return " ".join(profile_of.get(letter, hub_profile) for letter in letters)
