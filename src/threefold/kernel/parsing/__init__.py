"""Reads text as people write it, and names the cause if it cannot.

text_file.py decodes a file. toml_text.py and variables_syntax.py parse files of settings. durations.py, time_text.py
and zones.py parse single values.
"""
