"""The foundation of every actor: its base class, supervisor, metrics and clock."""
