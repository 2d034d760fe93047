"""Maintenance of the stored data: scrub, repair, store status, retention locks, prune and key rotation."""
