"""Failure detection and traffic in idle clusters, with mixed network profiles."""
