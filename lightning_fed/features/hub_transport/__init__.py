"""Sites behind a hub."""
