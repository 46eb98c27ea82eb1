"""Measures the traffic of a metered site in use, and the disk and CPU use of a small machine."""
