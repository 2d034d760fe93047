"""The CRM that comes with Threefold. An ordinary application on PostgreSQL, which imports nothing of the protection.

The API, lists, forms, import and search are generated from the record types in model/. edge/ is in front of it all.
"""
