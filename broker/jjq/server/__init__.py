"""The broker: serves a store over Arrow Flight, HTTP and the protocols of Kafka and NSQ. See `docs/guides/broker.md`."""
