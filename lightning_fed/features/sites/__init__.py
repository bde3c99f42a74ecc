"""Sites (``data="own"``): clients whose data never leaves their own ranks.

It replaces the connection, setup, data loading, evaluation, consensus model and checkpointing (``plugin.py``).
``Ranks.site`` is the group for reductions that could reveal data. Only a site's first rank communicates with other
sites, and ``Ranks.of_first`` passes its results on over gloo, so that no rank waits for another site inside NCCL. When
sites join or leave, ``changes/`` renumbers the checkpoint in memory, and sends new sites a list of shared entries.

Its patches cover evaluation without data, each site's metrics and progress bar, SIGTERM, and counters and
scores after a change of sites.
"""
