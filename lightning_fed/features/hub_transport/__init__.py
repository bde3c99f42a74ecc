"""Sites that connect through a hub (``--roster``), and secure aggregation. It builds on ``sites``.

``HubStart`` replaces their rendezvous with ``backend/``, a ``torch.distributed`` backend over ``lightning_fed.hub``.
``MaskedExchange`` replaces their exchange. Patches replace Lightning's gloo barrier, and let an early stop survive a
restart (``plugin.py``). Each site has its own NATS account, because permissions do not cover reply subjects.
"""
