"""The vectorized step as a graph that is traced once and then replayed or compiled."""
