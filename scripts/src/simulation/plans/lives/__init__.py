"""Lives."""
