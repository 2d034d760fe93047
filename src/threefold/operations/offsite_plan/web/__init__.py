"""The pages of the plan and the incidents, and the server for the plan's link."""
