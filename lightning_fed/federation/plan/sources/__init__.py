"""Training data that is iterated instead of indexed: streams, custom samplers and one loader per client."""
