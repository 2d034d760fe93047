"""Serves the pages and the JSON API of the records service: `threefold records serve`.

Start with records_app.py, which assembles the application from the shared pages and the API (records_app.py), behind
the check of records_access.py. Each request becomes a job (records_jobs.py), and records_jobs.py runs these one at a
time. form_queries.py turns a job's fields into a call of the records service, which records_jobs.py opens when it is
needed. records_jobs.py keeps a typed login between a preview and its apply.
"""
