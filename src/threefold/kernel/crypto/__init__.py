"""Keys and encryption.

keys.py derives subkeys and encrypts, and sealed_document.py applies that to objects in the stores. keyfile.py is the
key file. wrapped_keys.py is its copy in the stores, which a passphrase or the shares of shares.py unlock. hardening.py
protects the keys in memory.
"""
