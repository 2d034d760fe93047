"""`threefold init --database`: the settings for an existing PostgreSQL, its application's files and three stores.

It only reads the database. store_choice.py, store_choice.py, sftp.py and sftp.py read the chosen stores, store_trial.py
tests them, and stores_outlook.py predicts their delay and their price.
"""
