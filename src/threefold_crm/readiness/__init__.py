"""What the CRM holds for the day of a disaster: the plan, incidents, outreach and damage.

`plan` holds what is prepared in advance. To follow an incident, begin with incidents/filed_timeline.py. It files the
entries that `threefold plan serve` has recorded in the stores, and opens or resolves the incident as they say. When
employees start a message to the affected customers, outreach/waves.py puts its e-mails into the queue, wave by wave.
`damage` estimates what the incident costs, and readiness_export.py returns the plan and the current incidents as plain
data.
"""
