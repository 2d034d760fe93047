"""The command `threefold`: a folder for each verb. It reads options and prints; the work is done below it."""
