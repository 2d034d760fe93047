"""`threefold init --from-stores`: makes the folder of a system again, from its stores and the passphrase.

In the order of the calls: given.py reads the values of ``--store``, and serves those that are disks. stored_system.py
finds the system, and reads what the stores know about it. members.py decides which store each address is, and which of
them vote. settings_review.py decides which settings stay switched off, and rebuilt_folder.py writes the folder. The
other files are used later: successor.py and first_login.py connect the folder to its database, and store_credentials.py
and waiting_settings.py take the secrets that it lacks.

from_file.py answers the questions from a recovery file, and newer_stores.py finds what an outdated sheet or file lacks.
"""
