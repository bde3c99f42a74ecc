"""Who trains on what, when and where: layout, cohorts, minibatches, random streams and simulated time.

Every rank computes the whole round's plan without communicating. Finished clients drop out of the remaining batches,
and an idle rank receives empty ones. Each client reads its own endless sequence of passes over its shard. The user's
loader keeps everything except its sampler. Phases of other models than the main one do not advance a client's position,
so the main model gets the minibatches that it would get alone.

`derive_seed(stream, *key)` seeds every random choice from keys such as the round and the client. No generator state is
saved, and nothing depends on the rank or the number of loader workers.
"""
