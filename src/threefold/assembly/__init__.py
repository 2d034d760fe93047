"""Reads the settings, and builds the components from them. What uses several components together is in `workflows`."""
