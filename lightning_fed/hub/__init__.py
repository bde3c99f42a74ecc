"""Connects sites through a NATS server with mutual TLS. Internal; it imports neither torch nor the engine."""
