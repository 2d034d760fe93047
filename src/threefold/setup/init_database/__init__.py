"""`threefold init --database`: the settings for an existing PostgreSQL, its application's files and three stores.

It only reads the database, and sends nothing to a store. `threefold up` checks both.
"""
