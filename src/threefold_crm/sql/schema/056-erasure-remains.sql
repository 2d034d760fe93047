-- The places that may still name an erased person (erasing/other_records.py). Null: the erasure did not search.
ALTER TABLE crm.erasures ADD COLUMN remaining jsonb;
