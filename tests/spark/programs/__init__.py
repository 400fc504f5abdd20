"""Jobs that the Spark tests run as separate programs, and the data sources that those jobs use."""
