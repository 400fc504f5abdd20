"""The child processes in which a broker runs its busy pipes and maintenance; see decision 110."""
