"""Works out the change feed of a keyed topic from its records and snapshots."""
