"""What several verbs use: options, finding the settings, output, progress, help and the log mode."""
