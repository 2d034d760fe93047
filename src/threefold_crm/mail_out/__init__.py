"""Outgoing e-mail: the queue in the database, and its delivery by SMTP."""
