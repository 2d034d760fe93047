-- How deliveries are signed: as since the first version, or by the Standard Webhooks specification.
ALTER TABLE crm.webhooks ADD COLUMN signing text NOT NULL DEFAULT 'threefold' CHECK (signing IN ('threefold', 'standard'));
