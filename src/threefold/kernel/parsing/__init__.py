"""Reads text as people write it, and names the cause if it cannot.

text_file.py decodes a file, and toml_text.py parses files of settings. durations.py and time_text.py parse single
values. json_records.py converts the JSON that Threefold itself has stored into dataclasses, and back.
"""
