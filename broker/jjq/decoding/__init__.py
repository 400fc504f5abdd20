"""Decodes the keys and values that Kafka's producers send to rows, for pipes and `pyspark_jjq.decode`.

`decoder.Decoder` is the entry point. A format reads values and hands them to `rows.RowCollector`, which fits them to a
schema with `values`, and extends that schema with `inference`. A record that does not fit is rejected on its own.
"""
