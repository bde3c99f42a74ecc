"""What fault tolerance adds to sites."""
