"""Tables: snapshots combined with the records after them."""
