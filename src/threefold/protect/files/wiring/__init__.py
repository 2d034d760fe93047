"""Builds the files agent, and each set's access to the stores, from the settings."""
