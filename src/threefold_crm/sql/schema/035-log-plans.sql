-- The function of 002-data-log.sql, with the same results and with plans that suit any number of rows.
--
-- A connection keeps the plan of the trigger's first call. A plan for one row joined old and new rows in a nested loop,
-- which is quadratic for a merge or an erasure. A plan for many rows read the whole log for each later single change.
-- FULL JOIN cannot be a nested loop, and the LATERAL subquery always reads one entry through the primary key.
CREATE OR REPLACE FUNCTION crm.write_log() RETURNS trigger LANGUAGE plpgsql
SET timezone = 'UTC' SET datestyle = 'ISO' SET enable_seqscan = off SET jit = off AS $$
DECLARE
    v_kind   CONSTANT text := TG_TABLE_NAME;
    v_at     CONSTANT timestamptz := now();
    v_actor  CONSTANT uuid := crm.acting('user');
    v_device CONSTANT uuid := crm.acting('device');
    v_reason CONSTANT text := nullif(current_setting('crm.reason', true), '');
    v_op     CONSTANT text := CASE TG_OP WHEN 'INSERT' THEN 'create' WHEN 'UPDATE' THEN 'update' ELSE 'delete' END;
    v_tx     CONSTANT xid8 := pg_current_xact_id();
    v_header CONSTANT bytea := sha256(convert_to(
        concat(v_kind, E'\n', v_op, E'\n', (extract(epoch FROM v_at) * 1000000)::bigint, E'\n', v_actor, E'\n',
               v_device, E'\n', v_reason), 'UTF8'));
    -- One salt an entry from one secret a statement, which is kept nowhere: chance is dear, and hashing is not.
    v_secret CONSTANT bytea := uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid());
    v_rows   bigint;
    v_logged bigint;
BEGIN
    IF TG_OP = 'INSERT' THEN
        -- Nearly always version 1, the start of a chain; otherwise a row that was deleted comes back, and goes on.
        INSERT INTO crm.log (record_id, version, kind, op, at, actor, device, reason, salt, digest, hash, tx)
        SELECT id, version, v_kind, v_op, v_at, v_actor, v_device, v_reason, salt, digest,
               sha256(CASE version WHEN 1 THEN '' ELSE
                          (SELECT hash FROM crm.log b WHERE b.record_id = s.id AND b.version = s.version - 1) END
                      || uuid_send(id) || int4send(version) || v_header || digest), v_tx
        FROM (
            SELECT id, version, salt, sha256(salt || convert_to(contents, 'UTF8')) AS digest
            FROM (
                SELECT id, version, substr(sha256(v_secret || uuid_send(id)), 1, 16) AS salt,
                       row_to_json(n)::text AS contents
                FROM new_rows n OFFSET 0
            ) c OFFSET 0
        ) s;
        RETURN NULL;
    END IF;
    IF TG_OP = 'UPDATE' THEN
        INSERT INTO crm.log (record_id, version, kind, op, at, actor, device, reason, changes, salt, digest, hash, tx)
        SELECT s.id, s.version, v_kind, v_op, v_at, v_actor, v_device, v_reason, s.changes, s.salt, s.digest,
               sha256(b.hash || uuid_send(s.id) || int4send(s.version) || v_header || s.digest), v_tx
        FROM (
            SELECT id, version, changes, salt, sha256(salt || convert_to(changes::text, 'UTF8')) AS digest
            FROM (
                SELECT n.id, n.version, substr(sha256(v_secret || uuid_send(n.id)), 1, 16) AS salt,
                       (SELECT coalesce(jsonb_object_agg(a.key, jsonb_build_array(a.value, z.value)), '{}')
                        FROM jsonb_each(to_jsonb(o)) a JOIN jsonb_each(to_jsonb(n)) z USING (key)
                        WHERE a.value <> z.value AND a.key <> 'version') AS changes
                FROM new_rows n FULL JOIN old_rows o USING (id) OFFSET 0
            ) c OFFSET 0
        ) s, LATERAL (SELECT hash FROM crm.log WHERE record_id = s.id AND version = s.version - 1 OFFSET 0) b;
        GET DIAGNOSTICS v_logged = ROW_COUNT;
        SELECT count(*) INTO v_rows FROM new_rows;
    ELSE
        INSERT INTO crm.log (record_id, version, kind, op, at, actor, device, reason, changes, salt, digest, hash, tx)
        SELECT s.id, s.version, v_kind, v_op, v_at, v_actor, v_device, v_reason, s.changes, s.salt, s.digest,
               sha256(b.hash || uuid_send(s.id) || int4send(s.version) || v_header || s.digest), v_tx
        FROM (
            SELECT id, version, changes, salt, sha256(salt || convert_to(changes::text, 'UTF8')) AS digest
            FROM (
                SELECT o.id, o.version + 1 AS version, substr(sha256(v_secret || uuid_send(o.id)), 1, 16) AS salt,
                       (SELECT jsonb_object_agg(key, jsonb_build_array(value, NULL))
                        FROM jsonb_each(jsonb_strip_nulls(to_jsonb(o)) - 'version')) AS changes
                FROM old_rows o OFFSET 0
            ) c OFFSET 0
        ) s, LATERAL (SELECT hash FROM crm.log WHERE record_id = s.id AND version = s.version - 1 OFFSET 0) b;
        GET DIAGNOSTICS v_logged = ROW_COUNT;
        SELECT count(*) INTO v_rows FROM old_rows;
    END IF;
    IF v_logged <> v_rows THEN
        RAISE EXCEPTION '% of % changed rows of crm.% have no entry in crm.log to go on from',
            v_rows - v_logged, v_rows, v_kind;
    END IF;
    RETURN NULL;
END $$;
