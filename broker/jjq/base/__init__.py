"""Small helpers with no dependencies: argument checks, names, time, threads, forks and imports."""
