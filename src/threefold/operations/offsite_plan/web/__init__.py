"""The pages of `threefold plan serve`."""
