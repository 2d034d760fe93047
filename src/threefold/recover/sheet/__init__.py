"""What a user keeps for a recovery: the sheet (recovery_sheet.py) and the file (recovery_file.py, file_format.py).

server_facts.py and reaching_stores.py collect the sheet's facts, machine_steps.py and release.py write its
instructions, and page.py lays them out.
printed.py finds out whether the sheet that the user has printed is still right.
"""
