"""What clients see of leaves: the rules and claims of a leaf, and the list of leaves on a member."""
