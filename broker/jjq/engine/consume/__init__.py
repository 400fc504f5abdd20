"""Subscribers, subscriptions and Kafka's groups, and the cursors and live records that channels use too."""
