"""The verb `threefold eject`."""
