"""Tables of requests, grants and mistakes, sent from the test's process to a daemon that each module shares."""
