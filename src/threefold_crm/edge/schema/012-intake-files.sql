-- The files of a rejected intake. Its text is in edge.intake.sent.
CREATE TABLE edge.intake_files (
    id         uuid PRIMARY KEY,
    intake_id  uuid NOT NULL REFERENCES edge.intake ON DELETE CASCADE,
    name       text NOT NULL,
    media_type text NOT NULL,
    bytes      bytea NOT NULL
);
ALTER TABLE edge.intake_files ALTER COLUMN bytes SET STORAGE EXTERNAL;
CREATE INDEX intake_files_intake ON edge.intake_files (intake_id);
