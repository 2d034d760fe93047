"""The settings file, threefold.toml: its sections, their values and their rules."""
