"""A client's row, buffers, optimizer state and module attributes, and how they are bound to the module.

Nothing here communicates. Change rows through the bank, which tracks the bound client.
"""
