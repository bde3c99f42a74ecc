"""Finds, copies, compares and restores the values that can be reached from a module.

Searches use ``objects.walk``. ``Snapshot`` and ``ObjectGraph`` record each object by its kind as they go, and
``DataGenerators`` keeps its own order, which decides the seeds of stored runs.
"""
