"""Tests on other processors, under a real systemd and in a container. Run them with `bin/test --long platforms`."""
