"""The store's side of a table read: it finds the snapshot of each part, and looks up keys."""
