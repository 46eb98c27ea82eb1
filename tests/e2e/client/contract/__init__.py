"""The contract that every form of the Python client keeps: single cases, and a seeded storm."""
