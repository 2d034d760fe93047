"""Serves the pages and the JSON API of the records service: `threefold records serve`.

Start with app.py, which assembles the application from the shared pages and the API (app.py), behind the check of
access.py. Each request becomes a job (jobs.py), and jobs.py runs these one at a time. queries.py turns a job's fields
into a call of the records service, which jobs.py opens when it is needed. jobs.py keeps a typed login
between a preview and its apply.
"""
