"""Serves the pages and the JSON API of the records service: `threefold records serve`.

Start with app.py, which assembles the application from the shared pages and the API (api.py), behind the check of
access.py. Each request becomes a job (job.py), and jobs.py runs these one at a time. queries.py turns a job's fields
into a call of the records service, which on_demand.py opens when it is needed. held_logins.py keeps a typed login
between a preview and its apply.
"""
