"""Imported by every interpreter of the tests, to save time that has nothing to do with what they check."""

import atexit
import functools
import gc
import importlib.metadata

gc.set_threshold(200_000)  # garbage collection is a third of the time to import torch
atexit.register(gc.freeze)  # the last handler to run; it saves the collection at exit

# Each Trainer scans all installed packages for callbacks, a quarter of the time of a small fit.
importlib.metadata.entry_points = functools.cache(importlib.metadata.entry_points)
# transformers and diffusers each read the file lists of all installed packages on import.
importlib.metadata.packages_distributions = functools.cache(importlib.metadata.packages_distributions)
