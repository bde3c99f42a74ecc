"""MoDeST's protocol, free of any transport: membership, one node's behaviour, and its simulation in virtual time.

It has no transport. Every rank simulates it before models move, so it needs no communication and can be replayed.
"""
