"""The site's side of the emergency desk: it reads customers and orders from the application, and sends them.

feed_queries.py chooses the two queries, feed_queries.py runs them, rows.py decides what each row means, and
desk_client.py talks to the desk. The desk itself is the included CRM, with its package desk.
"""
