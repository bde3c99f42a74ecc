"""Optional modes of the engine."""
