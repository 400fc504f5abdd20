"""Turns Debezium's change events into the rows and deletes of a keyed topic, for pipes and the Spark job `cdc`.

`events` decodes records, `alterations` checks their columns, and `changes` completes them with the help of `history`.
The caller writes the result and keeps its own position.
"""
