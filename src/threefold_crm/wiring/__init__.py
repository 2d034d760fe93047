"""Builds the CRM from the settings, and connects it to the protection: its status, drills, the plan and the undo."""
