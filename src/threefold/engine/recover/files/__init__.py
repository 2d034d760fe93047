"""Restores the application's files for the moment of the recovered database."""
