"""Describes the Spark queries and Delta exports of a store, from what each has last committed."""
