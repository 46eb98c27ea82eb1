"""Tests that a node claims no more than it knows: that a key is absent, or that it is ready, healthy or in sync.

Add a fault to rows.py or hub_rows.py, and a claim to columns.py or bridge_columns.py. A leaf has leaf_rows.py,
till_rows.py, wrong_hub_rows.py and leaf_columns.py.
"""
