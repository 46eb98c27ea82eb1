"""The HTTP face of real daemons, asked by the standard library and by Prometheus."""
