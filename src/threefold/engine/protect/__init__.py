"""`threefold protect`, the DRaaS server: becomes the leader, and confirms commits when their WAL is on two stores."""
