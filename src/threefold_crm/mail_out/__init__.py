"""Outgoing e-mail: the queue in the database, and its delivery by SMTP.

An answer to a customer begins in cases/cases.py. In the same transaction, mail_queue.py adds the message to the queue.
sender.py then sends it; read its steps first, because their order prevents duplicates. It relies on transitions.py for
the changes of a message's state, compose.py for its bytes, and smtp.py for the connection. sent_journal.py notes what
the mail server took until the database has recorded it. After a failure, attempts.py decides whether it concerns the
account or the message, and when the message is tried again.

The way of a received e-mail is described in the package `mail_in`.
"""
