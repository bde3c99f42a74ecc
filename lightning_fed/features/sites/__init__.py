"""Sites: clients whose data never leaves their own ranks."""
