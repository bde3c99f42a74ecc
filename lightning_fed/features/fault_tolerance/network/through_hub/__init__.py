"""The fault-tolerant transport through a hub. It needs the extra ``hub``."""
