"""The parts of `StoreReader`: the queries of one store, and the caches in front of them."""
