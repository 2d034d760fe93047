"""Keeps the stored data usable for years: `prune` deletes, `scrub` repairs, `keys` rotates, and `upgrade` moves on."""
