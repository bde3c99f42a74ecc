"""The fault-tolerant exchange: membership, messages and transport.

`store_host.py` is started by its path, so no file here may bear the name of a standard module.
"""
