"""Key pairs and sealed boxes, made with `cryptography`."""
