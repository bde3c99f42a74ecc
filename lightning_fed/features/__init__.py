"""Optional features. The kernel loads one only if ``federation/selection.py`` selects it, through its ``plugin.py``."""
