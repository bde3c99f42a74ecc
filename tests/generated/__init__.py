"""Generated programs: draw whole federated programs at random, and check the manual's promises on each."""
