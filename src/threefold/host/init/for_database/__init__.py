"""`threefold init --database`: the settings for an existing PostgreSQL, its application's files and three stores.

It only reads the database. database_login.py decides on the role, and file_choice.py chooses the files with the rows of
samples.py. store_choice.py and sftp.py read the chosen stores, and store_trial.py tests them, with
download_rate.py. new_folder.py writes the result. features/cost/stores_outlook.py predicts the stores' delay and price.
"""
