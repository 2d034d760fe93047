"""Reads text as people write it, and names the cause if it cannot.

text_file.py decodes a file. toml_text.py and kernel/disk/variables_file.py parse files of settings. durations.py,
time_text.py and time_text.py parse single values.
"""
