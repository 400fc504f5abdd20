"""`Table`, which has the Python calls of Delta Lake's `DeltaTable`, and runs them as statements of the catalog."""
