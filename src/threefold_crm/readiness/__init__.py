"""What the CRM holds for the day of a disaster: the plan, incidents, outreach and damage."""
