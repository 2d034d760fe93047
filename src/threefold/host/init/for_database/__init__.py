"""`threefold init --database`: the settings for an existing PostgreSQL, its application's files and three stores.

It only reads the database. stores.py, stores.py, sftp.py and sftp.py read the chosen stores, trial.py tests them,
and outlook.py predicts their delay and their price.
"""
