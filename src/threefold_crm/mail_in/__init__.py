"""Incoming e-mail: reading messages, and filing them as cases and answers."""
