"""Cuts: the state of several keyspaces with voters at one moment, for backups and exports.

holds.py and reports.py are the voter's side. rounds.py collects the reports, taker.py runs the three rounds that make
a cut, and scan.py lists its keys while commits continue. component.py serves the clients.
"""
