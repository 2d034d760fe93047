-- What an import asks about the values of its file (exchange/value_questions.py), and its preview. These columns quote
-- cells, which are personal data, so they are null whenever the upload is deleted.
ALTER TABLE crm.imports
    ADD COLUMN value_counts jsonb,      -- for each column: [[value, count]]
    ADD COLUMN answers jsonb,           -- {"position of the column": {"value": "meaning"}}
    ADD COLUMN value_columns jsonb,     -- the columns that are read by their values, with the meaning of each value
    ADD COLUMN finished_records jsonb;  -- the first records, as the import would save them

CREATE FUNCTION crm.delete_import_cells() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.value_counts := NULL;
    NEW.answers := NULL;
    NEW.value_columns := NULL;
    NEW.finished_records := NULL;
    RETURN NEW;
END $$;
CREATE TRIGGER cells_deleted BEFORE UPDATE ON crm.imports FOR EACH ROW WHEN (NEW.data IS NULL)
    EXECUTE FUNCTION crm.delete_import_cells();

-- The answers of finished imports, which later imports reuse. `key`: a digest of the column's name and the value.
CREATE TABLE crm.import_meanings (
    key       bytea PRIMARY KEY,
    meaning   text NOT NULL,
    import_id uuid NOT NULL REFERENCES crm.imports ON DELETE CASCADE
);
