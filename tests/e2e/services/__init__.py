"""Tests of services: registration, health checks and the catalog."""
