"""A benchmark of the recipe for a chain of shops, with 1,000 shops on one server."""
