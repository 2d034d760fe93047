"""The site's side of the emergency desk: it reads customers and orders from the application, and sends them.

reading.py chooses the two queries, reading.py runs them, rows.py decides what each row means, and client.py talks to
the desk. The desk itself is the included CRM, with its package desk.
"""
