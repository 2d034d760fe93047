-- A file may belong to one message. Customers see it only while they see that message. Files have up to 25 MiB.
ALTER TABLE crm.attachments ADD COLUMN interaction_id uuid REFERENCES crm.interactions;
CREATE INDEX attachments_interaction ON crm.attachments (interaction_id) WHERE interaction_id IS NOT NULL;
ALTER TABLE crm.blobs DROP CONSTRAINT blobs_size_check,
    ADD CONSTRAINT blobs_size_check CHECK (size BETWEEN 1 AND 26214400);
