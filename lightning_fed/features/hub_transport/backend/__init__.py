"""The ``torch.distributed`` backend of sites that communicate through a hub, without fault tolerance."""
