"""The framework that all protocol components share: their interface, turns, effects and commit ordering.

Start with component.py, then read turn.py, effects.py and rows.py.
"""
