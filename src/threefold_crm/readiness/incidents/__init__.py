"""Incidents, with their timelines, next steps and reviews."""
