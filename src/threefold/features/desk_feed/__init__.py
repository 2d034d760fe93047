"""The site's side of the emergency desk: it reads customers and orders from the application, and sends them.

desk_feeder.py sends the heartbeat and starts the feeds. feed_queries.py chooses and runs the two queries, rows.py
decides what each row means, and desk_client.py talks to the desk. The desk itself is the included CRM, with its package
desk.
"""
