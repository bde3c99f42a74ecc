"""Training data that is iterated instead of indexed: streams, custom samplers and one loader per client.

The plan needs only each client's number of minibatches, so no rank waits for another's stream to end. Lightning
iterates joint steps without data, and each is filled when it runs; prefetching therefore moves no position. Positions
are stored in the client files, and sizes in the checkpoint header. A client stays on the rank that has its source.
"""
