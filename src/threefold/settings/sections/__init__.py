"""The settings file, threefold.toml: its sections, their values and their rules."""

# The end of each hint about missing settings.
IF_LOST = "if the settings are lost, the stores have them: threefold init DIR --from-stores --store URL --store URL"
