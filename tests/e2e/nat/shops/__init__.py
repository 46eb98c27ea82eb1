"""Runs the recipe docs/recipes/shops on machines in network namespaces."""
