"""``lightning-fed doctor``: checks that federated training works on this node or cluster."""
