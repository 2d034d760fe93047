"""Runs Threefold under systemd: the units, their installation, readiness, the watchdog and the back-off."""
