"""`threefold init --from-stores`: makes the folder of a system again, from its stores and the passphrase.

In the order of the calls: given.py reads the values of ``--store``, and serves those that are disks. reading.py
finds the system, and reading.py reads what the stores know about it. members.py decides which store each address is,
and which of them vote. review.py decides which settings stay switched off, and folder.py writes the folder.
successor.py is used later, by `recover` and `up`.
"""
