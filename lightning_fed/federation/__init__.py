"""The kernel; docs/development/architecture.md is a tour of it."""
