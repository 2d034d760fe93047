"""The alert about a mass change: `threefold records watch`."""
