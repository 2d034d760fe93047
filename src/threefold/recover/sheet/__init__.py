"""The parts of the recovery sheet, which recovery_sheet.py puts together.

server_facts.py and reaching_stores.py collect the facts, machine_steps.py and release.py write the instructions, and
page.py lays them out. printed.py finds out whether the sheet that the user has printed is still right.
"""
