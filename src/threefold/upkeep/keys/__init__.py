"""Rotates and splits the master keys (rewrap.py), and tests that they open the stores' data (verify_keys.py)."""
