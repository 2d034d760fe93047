"""Checks that this machine can run the recovered server, before the recovery fetches data."""
