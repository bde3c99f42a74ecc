"""Deprecated import paths, keywords and subclass hooks (docs/upgrading.md).

They are attached to the current classes at import time: ``lightning_fed`` calls ``federation.install`` and
``lightning_fed.modules.diffusion`` calls ``diffusion.install``.
"""
