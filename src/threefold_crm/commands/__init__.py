"""The verbs that the CRM adds to `threefold`. They have the same layout as those in threefold/cli."""
