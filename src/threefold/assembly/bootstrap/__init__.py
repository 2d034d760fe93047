"""Makes the components from the settings: stores, keys, snapshots, the CRM, the agent of a site."""
