-- Imports: columns by position, options, progress, large files in chunks, and what an undo needs.
ALTER TABLE crm.imports
    ADD COLUMN columns jsonb,                           -- [{"field", "reason", "question"}]; null: see `mapping`
    ADD COLUMN header_row integer NOT NULL DEFAULT 1,   -- 0: the file has no column names
    ADD COLUMN source text NOT NULL DEFAULT '',         -- the program that wrote the file, if known
    ADD COLUMN options jsonb NOT NULL DEFAULT '{}',
    ADD COLUMN phase text NOT NULL DEFAULT '' CHECK (phase IN ('', 'checking', 'writing', 'undoing')),
    ADD COLUMN progress_at timestamptz,
    ADD COLUMN file_notes text[] NOT NULL DEFAULT '{}',
    ADD COLUMN notes text[] NOT NULL DEFAULT '{}',
    ADD COLUMN passed_over jsonb NOT NULL DEFAULT '[]', -- the first thousand: [{"row", "why"}]
    ADD COLUMN accounts_created integer NOT NULL DEFAULT 0,
    ADD COLUMN undo_until timestamptz,
    ADD COLUMN undone_at timestamptz,
    ADD COLUMN undone_by uuid,
    ADD COLUMN undo jsonb;                              -- {"deleted", "restored", "kept", "kept_records"}

-- Files in pieces, each compressed with zlib. They hold personal data. A small upload is in crm.imports.data instead;
-- for a large one that column is empty but not null.
CREATE TABLE crm.import_chunks (
    import_id uuid NOT NULL REFERENCES crm.imports ON DELETE CASCADE,
    file      text NOT NULL CHECK (file IN ('upload', 'bad-rows', 'skipped-rows')),
    number    integer NOT NULL,
    data      bytea NOT NULL,
    PRIMARY KEY (import_id, file, number)
);
ALTER TABLE crm.import_chunks ALTER COLUMN data SET STORAGE EXTERNAL;

-- Setting `data` to null deletes the upload wherever it is stored. A cancelled import keeps nothing of its file.
CREATE FUNCTION crm.delete_import_file() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM crm.import_chunks WHERE import_id = NEW.id AND (file = 'upload' OR NEW.status = 'cancelled');
    IF NEW.status = 'cancelled' THEN
        NEW.columns := NULL;
        NEW.phase := '';
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER file_deleted BEFORE UPDATE OF data ON crm.imports FOR EACH ROW
    WHEN (OLD.data IS NOT NULL AND NEW.data IS NULL) EXECUTE FUNCTION crm.delete_import_file();

-- The records that each statement of an import wrote, with their versions after it. The values are in crm.log.
CREATE TABLE crm.import_records (
    import_id uuid NOT NULL REFERENCES crm.imports ON DELETE CASCADE,
    step      integer NOT NULL,
    kind      text NOT NULL,
    created   boolean NOT NULL,
    ids       uuid[] NOT NULL,
    versions  integer[] NOT NULL,
    PRIMARY KEY (import_id, step)
);

-- The ids that imported accounts had in another program. Its exports of contacts and deals refer to them.
CREATE TABLE crm.import_account_keys (
    key        text PRIMARY KEY,
    account_id uuid NOT NULL
);
