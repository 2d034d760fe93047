"""Tells the customers whom an incident affects, in waves of e-mail."""
