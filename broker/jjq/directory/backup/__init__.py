"""Online, incremental backups of a store directory."""
