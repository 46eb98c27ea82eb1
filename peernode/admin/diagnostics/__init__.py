"""The checks and measurements behind `health`, `doctor`, `top`, `trace` and `/metrics`.

Start with `health.py`, which derives findings from the node's current state. `doctor_checks.py` adds the active
checks of `doctor`, and `report_responder.py` makes a node's diagnostics available through any other member.
"""
