-- Each run appends the new departures, exactly once.
CREATE STREAMING TABLE late_departures
COMMENT 'Departures that were more than 15 minutes late'
AS SELECT carrier, dep_delay FROM STREAM departures WHERE dep_delay > 15;

-- Each run computes this table again.
CREATE MATERIALIZED VIEW late_by_carrier
AS SELECT carrier, count(*) AS flights, max(dep_delay) AS worst FROM late_departures GROUP BY carrier;
