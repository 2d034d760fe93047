"""Tells the customers whom an incident affects, in waves of e-mail.

audience.py says whom an incident affects, and who gets a message in which wave. An employee starts the message through
outreach_messages.py. The loop in waves.py then lists the recipients and fills the queue of outgoing mail, at an even
rate; mail_out/sender.py sends the e-mails. results.py counts who was reached and who answered.
"""
