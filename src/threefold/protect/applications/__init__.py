"""The applications that Threefold knows, and which of their files the settings leave out.

Each file in presets/ describes one application, and known_applications.py loads them. recognition.py finds them by
their tables. uncovered.py finds their folders, and names those that no set covers. left_out.py names the other files
that no set protects, and acceptance.py reads which of these gaps the administrator has accepted.
"""
