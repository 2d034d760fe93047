"""Incoming e-mail: reading messages, and filing them as cases and answers.

Begin with mailbox.py, which fetches the new messages of an IMAP folder. parser.py turns the bytes of each message into
text and files, and asks automatic_mail.py whether a program wrote it, as with an automatic reply or a bounce. filing.py
then saves the message as a new query or as a message in its case, or sets it aside with a reason. When an employee
opens the HTML of a stored message, html_view.py makes it into a document for a sandboxed frame.

The way of a sent e-mail is described in the package `mail_out`.
"""
