"""Protocols that more than one group speaks.

sigv4.py and frames.py are those of the stores. webhook_signature.py signs webhooks, and phone_address.py reads the
address of a service for notifications. oauth.py and mail_login.py log in to a mail server. desk_protocol.py connects a
site with its emergency desk.
"""
