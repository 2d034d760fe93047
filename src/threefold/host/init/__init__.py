"""Sets a system up: the folder that `threefold init` creates, and the changes that an existing primary needs.

settings/home.py is the folder with its settings. create.py, for_database and from_stores are the three ways to make
one. For an existing primary, host/postgres_setup/existing_primary.py asks what it lacks,
host/postgres_setup/primary_steps.py turns that into statements, and host/postgres_setup/administrator.py runs them with
a superuser's login. successor_system.py sets up the system that follows an attack.
"""
