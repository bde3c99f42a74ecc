"""Watch what a module's steps do, and warn once if that trains differently from what its author expects."""
