"""The emergency desk: this CRM, away from the site, with the customers and orders of any application.

site_link.py receives the site's heartbeats and feeds. customer_feed.py reads a feed, customer_feed.py applies it, and
clearing.py removes the data of customers who are gone. site_link.py writes the site's silence and return into the
incidents. issues.py takes the reports of customers, and lists all issues for the application.
"""
