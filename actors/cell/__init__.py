"""A cell: the process that hosts agents."""
