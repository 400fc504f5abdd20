"""Consumer groups: their coordinator, the classic and consumer protocols, and committed offsets."""
