"""The applications that Threefold knows, and which of their files the settings leave out.

Each file in presets/ describes one application, and known_applications.py loads them. recognition.py finds them by
their tables, and uncovered.py finds their files. left_out.py and uncovered.py name what no set protects, and
acceptance.py reads which of these gaps the administrator has accepted.
"""
