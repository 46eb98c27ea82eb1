"""Tests of the DNS port, with real daemons, resolvers and proxies."""
