"""The status of everything that reads a topic, and the list of Spark queries and Delta exports."""
