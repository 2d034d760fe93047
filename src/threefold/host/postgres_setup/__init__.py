"""Prepares an existing PostgreSQL for the protection, for `threefold up --admin`, and takes that back.

existing_primary.py asks what the server lacks, primary_steps.py turns that into statements, and administrator.py runs
them with a superuser's login.
"""
