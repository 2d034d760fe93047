"""Gives the copy the schema, roles and privileges of the source.

Begin with sync.py, which reads the source's schema and repeats passes until the copy has it. The objects come from
pg_dump (dump.py), and their defaults, owners and privileges from properties.py. schema_pass.py is one pass.
alterations.py changes objects in place: names and enums before the first pass, and columns in each. copied_roles.py
copies the roles.
"""
