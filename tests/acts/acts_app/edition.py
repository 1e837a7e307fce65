"""The one fact in which the two releases of the application differ."""

IS_REDECLARED = False
