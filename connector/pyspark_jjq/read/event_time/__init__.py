"""Reading a backlog in ascending ranges of event time, and the warning for streams that should."""
