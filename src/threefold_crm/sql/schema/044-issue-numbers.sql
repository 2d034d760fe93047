-- A short number for each issue. Queries and requests share one sequence.
CREATE SEQUENCE crm.issue_numbers AS integer;
GRANT USAGE ON SEQUENCE crm.issue_numbers TO PUBLIC;  -- the right to insert an issue is enough

-- Existing issues are numbered without log entries: their versions and times stay, and the changes feed and the
-- webhooks report nothing. datalog/history.py verifies their creation without the column.
ALTER TABLE crm.queries ADD COLUMN number integer, DISABLE TRIGGER stamped, DISABLE TRIGGER log_update;
ALTER TABLE crm.requests ADD COLUMN number integer, DISABLE TRIGGER stamped, DISABLE TRIGGER log_update;
WITH numbered AS (
    SELECT id, is_query, row_number() OVER (ORDER BY created_at, id) AS number
    FROM (SELECT id, created_at, true AS is_query FROM crm.queries
          UNION ALL SELECT id, created_at, false FROM crm.requests) issues
), queries AS (UPDATE crm.queries t SET number = n.number FROM numbered n WHERE n.id = t.id AND is_query
), requests AS (UPDATE crm.requests t SET number = n.number FROM numbered n WHERE n.id = t.id AND NOT is_query)
SELECT setval('crm.issue_numbers', count(*) + 1, false) FROM numbered;

-- An issue keeps its number, also if it returns from a copy without numbers. It gets a new one only if another issue
-- has that number, which is possible after a recovery to an earlier time.
CREATE FUNCTION crm.keep_number() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    IF TG_OP = 'UPDATE' THEN
        NEW.number := OLD.number;
        RETURN NEW;
    END IF;
    IF NEW.version > 1 THEN
        NEW.number := coalesce((SELECT (changes -> 'number' ->> 0)::integer FROM crm.log
                                WHERE record_id = NEW.id AND version = NEW.version - 1), NEW.number);
    END IF;
    WHILE NEW.number IS NULL OR EXISTS (SELECT FROM crm.queries WHERE number = NEW.number)
                             OR EXISTS (SELECT FROM crm.requests WHERE number = NEW.number) LOOP
        NEW.number := nextval('crm.issue_numbers');
    END LOOP;
    RETURN NEW;
END $$;

DO $$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['queries', 'requests'] LOOP
        EXECUTE format('ALTER TABLE crm.%I ALTER number SET NOT NULL, ALTER number SET DEFAULT nextval(%L),'
                       ' ADD UNIQUE (number), ENABLE TRIGGER stamped, ENABLE TRIGGER log_update',
                       name, 'crm.issue_numbers');
        EXECUTE format('CREATE TRIGGER numbered BEFORE INSERT OR UPDATE OF number ON crm.%I'
                       ' FOR EACH ROW EXECUTE FUNCTION crm.keep_number()', name);
    END LOOP;
END $$;
