"""Puts the groups together: reads the settings, builds the components from them, and runs them on one machine.

The groups below receive their parameters, and never read the settings.
"""
