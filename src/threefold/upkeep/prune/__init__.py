"""Deletes what no recovery needs, and keeps the rest locked.

Read reachability.py first: it decides what is needed, with replay_needs.py for the log and the primary's settings.
surveyor.py collects the facts for that decision, and prune.py marks objects and later deletes them. Before it marks,
prune repacks mostly unneeded packs (sparse.py chooses, repack.py copies) and compacts the application's files
(pruned_sets.py). full_stores.py lets a prune work on stores without room.

renew.py uses the same survey to extend the retention locks of needed objects. pinning.py keeps a snapshot under a name.
"""
