"""Builds the sdist and the wheel, and checks them in a clean environment (`make release`)."""
