-- If a publication includes a table, PostgreSQL refuses to delete from it unless it has a primary key or a replica
-- identity. Debezium publishes all tables of a database by default.
ALTER TABLE commit_times REPLICA IDENTITY FULL;
