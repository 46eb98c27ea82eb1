"""`files`: a folder that is the same on all nodes, and that all of them write."""
