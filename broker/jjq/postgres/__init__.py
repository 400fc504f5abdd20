"""A store that many machines share: its catalog and recent records in PostgreSQL, sealed files in object storage."""

from importlib.util import find_spec

from jjq.base.extras import MissingExtra, install_advice

if not (find_spec("psycopg") and find_spec("psycopg_pool")):
    raise MissingExtra(f"a PostgreSQL URL needs the `postgres` extra; {install_advice('postgres')}")
