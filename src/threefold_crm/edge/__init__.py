"""The edge in front of the CRM: enrols devices, authenticates each request, rejects replays and limits rates."""
