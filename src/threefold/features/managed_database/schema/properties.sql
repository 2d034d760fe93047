-- The properties of objects that change in place. Each row has a rank (the order in which they are set), the statement
-- that sets the property, and the one that removes it (NULL: setting another value replaces it).
-- features/managed_database/schema/properties.py defines `schemas` and `copy_database` before this text.
members AS (SELECT classid, objid FROM pg_depend WHERE deptype = 'e'),
relations AS MATERIALIZED (
  SELECT c.*, c.oid::regclass::text AS name, 'ALTER TABLE ONLY ' || c.oid::regclass AS alter_only FROM pg_class c
  WHERE relnamespace IN (TABLE schemas) AND (c.tableoid, c.oid) NOT IN (TABLE members) AND c.oid NOT IN (TABLE omitted)),
tables AS MATERIALIZED (SELECT * FROM relations WHERE relkind IN ('r', 'p')),
columns AS MATERIALIZED (
  SELECT a.*, r.name, r.relkind, r.relispartition, format('%s ALTER %I', alter_only, attname) AS alter_only,
    format('ALTER TABLE %s ALTER %I', name, attname) AS alter_all
  FROM relations r JOIN pg_attribute a ON attrelid = r.oid
  WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND attnum > 0 AND NOT attisdropped),
sequences AS (
  SELECT r.oid, r.name, s.seqtypid, d.deptype, c.name AS table_name, c.attname, c.attidentity, c.alter_all,
    format('INCREMENT %s MINVALUE %s MAXVALUE %s START %s CACHE %s %sCYCLE', seqincrement, seqmin, seqmax, seqstart,
      seqcache, CASE WHEN NOT seqcycle THEN 'NO ' END) AS options
  FROM relations r JOIN pg_sequence s ON seqrelid = r.oid
  LEFT JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND objid = r.oid AND refobjsubid > 0
  LEFT JOIN columns c ON attrelid = refobjid AND attnum = refobjsubid),
objects(name, owner, acl, has_own_owner) AS (
  SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || name, relowner,
    coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner)),
    oid NOT IN (SELECT oid FROM sequences WHERE deptype = 'i')
  FROM relations WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
  UNION ALL SELECT 'SCHEMA ' || quote_ident(nspname), nspowner, coalesce(nspacl, acldefault('n', nspowner)), true
  FROM pg_namespace WHERE oid IN (TABLE schemas) AND (tableoid, oid) NOT IN (TABLE members)
  UNION ALL SELECT 'ROUTINE ' || oid::regprocedure, proowner, coalesce(proacl, acldefault('f', proowner)), true
  FROM pg_proc WHERE pronamespace IN (TABLE schemas) AND (tableoid, oid) NOT IN (TABLE members)
  UNION ALL SELECT 'TYPE ' || oid::regtype, typowner, coalesce(typacl, acldefault('T', typowner)), true
  FROM pg_type WHERE typnamespace IN (TABLE schemas) AND (tableoid, oid) NOT IN (TABLE members)
    AND (typtype IN ('d', 'e', 'r') OR typrelid IN (SELECT oid FROM relations WHERE relkind = 'c'))
  UNION ALL SELECT format('STATISTICS %s.%I', stxnamespace::regnamespace, stxname), stxowner, NULL, true
  FROM pg_statistic_ext WHERE stxrelid IN (SELECT oid FROM relations)
  UNION ALL SELECT 'COLLATION ' || oid::regcollation, collowner, NULL, true
  FROM pg_collation WHERE collnamespace IN (TABLE schemas) AND (tableoid, oid) NOT IN (TABLE members)
  UNION ALL SELECT upper(o.type) || ' ' || o.identity, owner, NULL, true
  FROM (SELECT tableoid, oid, cfgnamespace, cfgowner FROM pg_ts_config
    UNION ALL SELECT tableoid, oid, dictnamespace, dictowner FROM pg_ts_dict
    UNION ALL SELECT tableoid, oid, oprnamespace, oprowner FROM pg_operator
    UNION ALL SELECT tableoid, oid, opcnamespace, opcowner FROM pg_opclass
    UNION ALL SELECT tableoid, oid, opfnamespace, opfowner FROM pg_opfamily
    UNION ALL SELECT tableoid, oid, connamespace, conowner FROM pg_conversion) e(class, id, namespace, owner),
    pg_identify_object(class, id, 0) o
  WHERE namespace IN (TABLE schemas) AND (class, id) NOT IN (TABLE members)
  UNION ALL SELECT 'DATABASE ' || quote_ident((TABLE copy_database)), datdba,
    coalesce(datacl, acldefault('d', datdba)), true
  FROM pg_database WHERE datname = current_database()),
default_acls AS (
  SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s%s ', defaclrole::regrole,
      ' IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace) AS prefix,
    CASE defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS'
      WHEN 'T' THEN 'TYPES' WHEN 'n' THEN 'SCHEMAS' ELSE 'LARGE OBJECTS' END AS kind, *
  FROM pg_default_acl WHERE defaclnamespace = 0 OR defaclnamespace IN (TABLE schemas)),
acls(prefix, target, acl, owner) AS (
  SELECT '', 'ON ' || name, acl, owner FROM objects
  UNION ALL SELECT '', format('(%I) ON %s', attname, name), attacl, NULL FROM columns WHERE attacl IS NOT NULL
  UNION ALL SELECT prefix, 'ON ' || kind, defaclacl, defaclrole FROM default_acls),
properties(rank, statement, undo) AS (
  SELECT 10, format('ALTER TABLE %s SET %sLOGGED', name, CASE relpersistence WHEN 'u' THEN 'UN' END), NULL
  FROM tables WHERE relkind = 'r'
  UNION ALL SELECT 11, format('ALTER %s OWNER TO %s', name, owner::regrole), NULL FROM objects WHERE has_own_owner
  UNION ALL SELECT 20, CASE relkind WHEN 'p' THEN alter_all ELSE alter_only END || ' SET NOT NULL',
    alter_all || ' DROP NOT NULL'
  FROM columns c WHERE attnotnull AND NOT EXISTS (
    SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'n' AND NOT convalidated AND conkey[1] = attnum)
  UNION ALL SELECT 21, format('%s SET DEFAULT %s', alter_only, pg_get_expr(adbin, adrelid)), alter_only || ' DROP DEFAULT'
  FROM columns JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) WHERE attgenerated = ''
  UNION ALL SELECT 21, format('%s SET EXPRESSION AS (%s)', alter_all, pg_get_expr(adbin, adrelid)), NULL
  FROM columns JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) WHERE attgenerated <> '' AND attinhcount = 0
  UNION ALL SELECT 22, format('%s ADD GENERATED %s AS IDENTITY (SEQUENCE NAME %s %s)', alter_all,
    CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, name, options), alter_all || ' DROP IDENTITY'
  FROM sequences WHERE deptype = 'i' AND attname IS NOT NULL
  UNION ALL SELECT 23, format('ALTER SEQUENCE %s AS %s %s RESTART', name, seqtypid::regtype, options), NULL
  FROM sequences WHERE deptype IS DISTINCT FROM 'i'
  UNION ALL SELECT 24, format('ALTER SEQUENCE %s OWNED BY %s.%I', name, table_name, attname),
    format('ALTER SEQUENCE %s OWNED BY NONE', name)
  FROM sequences WHERE deptype = 'a' AND attname IS NOT NULL
  UNION ALL SELECT 30, format('ALTER TABLE %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(c.oid)),
    format('ALTER TABLE %s DROP CONSTRAINT %I', name, conname)
  FROM tables t JOIN pg_constraint c ON conrelid = t.oid WHERE contype = 'c' AND (conislocal OR relispartition)
  UNION ALL SELECT 30, format('ALTER DOMAIN %s ADD CONSTRAINT %I %s', contypid::regtype, conname, pg_get_constraintdef(oid)),
    format('ALTER DOMAIN %s DROP CONSTRAINT %I', contypid::regtype, conname)
  FROM pg_constraint WHERE contypid <> 0 AND contype = 'c' AND connamespace IN (TABLE schemas)
    AND ('pg_type'::regclass, contypid) NOT IN (TABLE members)
  UNION ALL SELECT 40, format('ALTER TABLE %s ATTACH PARTITION %s %s', inhparent::regclass, name,
    pg_get_expr(relpartbound, oid)), format('ALTER TABLE %s DETACH PARTITION %s', inhparent::regclass, name)
  FROM relations JOIN pg_inherits ON inhrelid = oid WHERE relispartition AND relkind IN ('r', 'p', 'f')
  UNION ALL SELECT 40, format('ALTER TABLE %s INHERIT %s', name, inhparent::regclass),
    format('ALTER TABLE %s NO INHERIT %s', name, inhparent::regclass)
  FROM tables JOIN pg_inherits ON inhrelid = oid WHERE NOT relispartition
  UNION ALL SELECT 41, format('ALTER INDEX %s ATTACH PARTITION %s', inhparent::regclass, name), NULL
  FROM relations JOIN pg_inherits ON inhrelid = oid WHERE relkind IN ('i', 'I')
  UNION ALL SELECT 50, alter_only || ' REPLICA IDENTITY ' || CASE relreplident WHEN 'd' THEN 'DEFAULT' WHEN 'f' THEN 'FULL'
    ELSE coalesce((SELECT 'USING INDEX ' || quote_ident(i.relname) FROM pg_index JOIN pg_class i ON i.oid = indexrelid
      WHERE indrelid = t.oid AND indisreplident), 'NOTHING') END, NULL FROM tables t
  UNION ALL SELECT 50, alter_only || ' ENABLE ROW LEVEL SECURITY', alter_only || ' DISABLE ROW LEVEL SECURITY'
  FROM tables WHERE relrowsecurity
  UNION ALL SELECT 50, alter_only || ' FORCE ROW LEVEL SECURITY', alter_only || ' NO FORCE ROW LEVEL SECURITY'
  FROM tables WHERE relforcerowsecurity
  UNION ALL SELECT 50, format('%s SET (%I = %L)', alter_only, option_name, option_value),
    format('%s RESET (%I)', alter_only, option_name) FROM tables, pg_options_to_table(reloptions)
  UNION ALL SELECT 50, format('%s SET STATISTICS %s', alter_only, attstattarget), alter_only || ' SET STATISTICS -1'
  FROM columns WHERE attstattarget >= 0
  UNION ALL SELECT 50, alter_only || ' SET STORAGE ' || CASE attstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL'
    WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END, NULL FROM columns WHERE attlen = -1 AND relkind IN ('r', 'p')
  UNION ALL SELECT 50, alter_only || ' SET COMPRESSION ' || CASE attcompression WHEN 'l' THEN 'lz4' ELSE 'pglz' END,
    alter_only || ' SET COMPRESSION default' FROM columns WHERE attcompression <> '' AND relkind IN ('r', 'p')
  UNION ALL SELECT 50, format('%s SET (%I = %L)', alter_only, option_name, option_value),
    format('%s RESET (%I)', alter_only, option_name) FROM columns, pg_options_to_table(attoptions)
  WHERE option_name <> 'pg_attver'  -- each server sets its own (features/managed_database/schema/dump.py)
  -- The dump has the state of all other triggers. These are created with their parent's.
  UNION ALL SELECT 50, format('%s %s TRIGGER %I', alter_only, CASE tgenabled WHEN 'D' THEN 'DISABLE'
    WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE' END, tgname), NULL
  FROM tables t JOIN pg_trigger ON tgrelid = t.oid WHERE tgparentid <> 0 AND NOT tgisinternal
  -- Owners have MAINTAIN since version 17, so a source and its copy may differ in it.
  UNION ALL SELECT 60, format('%sGRANT %s %s TO %s%s', prefix, privilege_type, target, role,
      CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END),
    format('%sREVOKE %s %s FROM %s CASCADE', prefix, privilege_type, target, role)
  FROM acls, aclexplode(nullif(acl, '{}')), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') role
  WHERE grantee IS DISTINCT FROM owner OR (privilege_type <> 'MAINTAIN' AND prefix = '')
  UNION ALL SELECT 61, format('%sREVOKE ALL ON %s FROM PUBLIC', prefix, kind), format('%sGRANT ALL ON %s TO PUBLIC', prefix, kind)
  FROM default_acls WHERE defaclnamespace = 0 AND defaclobjtype IN ('f', 'T')
    AND NOT EXISTS (SELECT FROM aclexplode(nullif(defaclacl, '{}')) WHERE grantee = 0)
  UNION ALL SELECT 70, format('COMMENT ON %s %s IS %L', kind, o.identity, description),
    format('COMMENT ON %s %s IS NULL', kind, o.identity)
  FROM (SELECT * FROM pg_description WHERE objoid >= 16384 AND (classoid, objoid) NOT IN (TABLE members)
      AND objoid NOT IN (TABLE omitted) OFFSET 0) d,
    pg_identify_object(classoid, objoid, objsubid) o,
    regexp_replace(o.type, '^.* (?=column$)|^table (?=constraint)|^composite | object$', '') kind
  WHERE o.type <> 'domain constraint' AND CASE WHEN o.schema IS NOT NULL OR o.type IN ('schema', 'trigger', 'policy', 'rule')
    THEN to_regnamespace(coalesce(o.schema,
      quote_ident((pg_identify_object_as_address(classoid, objoid, objsubid)).object_names[1]))) END IN (TABLE schemas))
SELECT DISTINCT rank, statement, undo FROM properties ORDER BY rank, statement
