"""The TCP store in which sites and fault-tolerant ranks find each other, and the secret that protects it."""
