"""Gives the copy the schema, roles and privileges of the source.

Begin with sync.py, which reads the source's schema and repeats passes until the copy has it. The objects come from
pg_dump (dump.py, decoded by dump.py), and their defaults, owners and privileges from properties.py. alterations.py and
alterations.py run before the first pass. schema_pass.py is one pass, in which alterations.py changes tables in place.
copied_roles.py copies the roles.
"""
