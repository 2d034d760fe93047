"""Sets a system up: the folder that `threefold init` creates.

settings/home.py is the folder with its settings. create.py, for_database and from_stores are the three ways to make
one. successor_system.py sets up the system that follows an attack.

All questions go through dialogue.py. kernel/store_kinds.py and health/alerts/channel_kinds.py say what is asked for a
store and for an alert channel.
"""
