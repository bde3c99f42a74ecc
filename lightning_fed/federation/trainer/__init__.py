"""The hooks that Lightning's Trainer calls on a federated strategy."""
