"""The settings of a system, its folder, and what every command opens with them: the stores and the master keys.

`sections` reads threefold.toml. opened_stores.py and master_keys.py open the stores and the keys that it names.
silent_stores.py spares a recovery the time-outs of a lost store.
home.py is the folder of `threefold init`, and deployment.py decides how the system is run there. stored_settings.py is
the copy in the stores. What a kind of store takes and can do is in kernel/store_kinds.py.
"""
