"""Builds the components from the settings: stores, keys, the files agent, a drill, the agent of a site."""
