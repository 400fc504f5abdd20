"""Decoded copies of tables in the disk cache, from which a lookup costs only its keys.

`runs.py` and `table_copy.py` are the data structure, and `filling.py` reads the store into it. `keeper.py` decides when
to build and drop copies, and `key_reads.py` answers lookups from them.
"""
