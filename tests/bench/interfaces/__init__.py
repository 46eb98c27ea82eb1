"""Measures what users do through each interface, beside Redis, Valkey and etcd."""
