-- The page of numbers (cases/numbers.py): cases by the time when they were created, first answered and solved. The
-- indexes hold every column that its queries read.
CREATE INDEX queries_created ON crm.queries (created_at) INCLUDE (assignee_id)
    WHERE deleted_at IS NULL AND merged_into_id IS NULL;
CREATE INDEX requests_created ON crm.requests (created_at) INCLUDE (assignee_id)
    WHERE deleted_at IS NULL AND merged_into_id IS NULL;
CREATE INDEX queries_first_answered ON crm.queries (first_responded_at) INCLUDE (created_at, assignee_id)
    WHERE first_responded_at IS NOT NULL AND deleted_at IS NULL AND merged_into_id IS NULL;
CREATE INDEX requests_first_answered ON crm.requests (first_responded_at) INCLUDE (created_at, assignee_id)
    WHERE first_responded_at IS NOT NULL AND deleted_at IS NULL AND merged_into_id IS NULL;
CREATE INDEX queries_solved ON crm.queries (resolved_at) INCLUDE (created_at, assignee_id)
    WHERE status IN ('answered', 'closed') AND deleted_at IS NULL AND merged_into_id IS NULL;
CREATE INDEX requests_solved ON crm.requests (resolved_at) INCLUDE (created_at, assignee_id)
    WHERE status = 'done' AND deleted_at IS NULL AND merged_into_id IS NULL;

-- The history of a record lists the bulk changes of its tags, including the removed tags.
CREATE INDEX taggings_removed ON crm.taggings (record_id) WHERE deleted_at IS NOT NULL;
