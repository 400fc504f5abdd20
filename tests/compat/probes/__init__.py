"""Programs that run unchanged on the last release and on this checkout, and report what they observe."""
