"""Serves the pages and the JSON API of the records service: `threefold records serve`.

Start with records_app.py, which assembles the application from the shared pages and the API, behind its access check.
Each request becomes a job, and records_jobs.py runs these one at a time. form_queries.py turns a job's fields into a
call of the records service.
"""
