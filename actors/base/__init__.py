"""What every actor is built on: its base class, its supervisor, its metrics and its clock."""
