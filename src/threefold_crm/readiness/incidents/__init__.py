"""Incidents, with their timelines, next steps and reviews.

Begin with filed_timeline.py, which files the entries that `threefold plan serve` has recorded, and changes the incident
as they say. An employee can also open an incident by hand. In both cases incidents.py creates it with the steps of the
plan; it also joins two incidents that describe the same disaster. incident_steps.py keeps the next steps, and
readiness/outreach/waves.py sends the messages to customers. resolution.py resolves the incident, and reads what its
review shows.
"""
