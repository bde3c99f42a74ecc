"""The environment variables that make a process a site."""

ROSTER_VARIABLE = "LIGHTNING_FED_ROSTER"
IDENTITY_VARIABLE = "LIGHTNING_FED_IDENTITY"
