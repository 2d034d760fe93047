"""The disaster plan and the incidents outside the database: in the stores, and on pages at the second site."""
