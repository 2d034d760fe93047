"""Builds the Debian package and the archive, which bring their own Python (`make package`)."""
