"""Subscribers, channels and their workers, subscriptions, and the descriptions of Kafka's groups."""
