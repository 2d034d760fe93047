"""The command: a folder for each verb, and shared/. It reads options and prints; the layers below do the work.

In a verb's folder, options.py declares the commands with their help, and run.py carries them out.
"""
