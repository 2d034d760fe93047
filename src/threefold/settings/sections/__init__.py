"""The settings file, threefold.toml: its sections, their values and their rules."""

# The end of each hint about missing settings.
IF_LOST = (
    "after a disaster, name your recovery file: threefold recover FILE; without that file, the stores have the "
    "settings: threefold init DIR --from-stores --store URL --store URL"
)
