"""The emergency desk: this CRM, away from the site, with the customers and orders of any application.

site_link.py receives the site's heartbeats and feeds, and writes the site's silence and return into the incidents.
customer_feed.py applies a feed, and clearing.py removes the data of customers who are gone. issues.py takes the reports
of customers, and lists all issues for the application. waiting_reports.py announces the reports without an answer.
public_status.py decides what the public page says.
"""
