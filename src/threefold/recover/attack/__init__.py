"""Finds the traces of an attack in the stores, proposes a time before it, and restores what it has hidden."""
