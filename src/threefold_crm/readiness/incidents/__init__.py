"""Incidents, with their timelines, next steps and reviews.

Begin with timeline.py, which files the entries that `threefold plan serve` has recorded, and changes the incident as
they say. opening.py opens an incident by hand. In both cases opening.py creates it with the steps of the plan, and
joins two incidents that describe the same disaster. steps.py keeps the next steps, and readiness/outreach/waves.py
sends the messages to customers. review.py resolves the incident, and review.py reads what its review shows.
"""
