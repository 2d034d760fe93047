"""Cases: the queries and requests of customers.

Begin with cases.py, which opens, answers, assigns and rates a case. An answer by e-mail begins there too: in the
transaction that saves the answer, mail_out/mail_queue.py queues the message, and mail_out/sender.py sends it later. A
customer's e-mail becomes a case, or a message in its case, in mail_in/filing.py.

calls.py saves a telephone call, own_cases.py gives customers the view of their cases, and saved_replies.py keeps the
texts that employees reuse. numbers.py and admin_queries.py read the figures for the service desk and for the
administration pages.
"""
