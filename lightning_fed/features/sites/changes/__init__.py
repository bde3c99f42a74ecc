"""Resuming after sites have joined or left, or their data has changed in size."""
