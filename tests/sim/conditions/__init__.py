"""Simulates conditional requests on whole daemons, and judges what their clients were told."""
