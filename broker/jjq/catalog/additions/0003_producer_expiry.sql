-- Finds the expired batches without a scan.
CREATE INDEX IF NOT EXISTS producer_batches_by_age ON producer_batches (appended_at);
